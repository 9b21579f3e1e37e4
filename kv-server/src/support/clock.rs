//! The node's clock, which is monotonic and keeps counting while the machine is suspended.

use std::time::{Duration, UNIX_EPOCH};

use kv_core::types::Time;
use rustix::time::{ClockId, clock_gettime};

/// The clock to read on Linux. `CLOCK_MONOTONIC` is unsuitable there because it stops while the machine is suspended.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
/// The monotonic clock to read on systems other than Linux. On macOS it keeps counting while the machine is suspended,
/// unlike `std::time::Instant`. Its behaviour elsewhere is untested.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Returns the current monotonic time, in microseconds since an arbitrary point before the process started.
pub(crate) fn now() -> Time {
    let now = clock_gettime(CLOCK);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    Time(seconds * 1_000_000 + nanos / 1_000)
}

/// Returns the wall clock time in seconds since the Unix epoch. Used, for example, for audit events and for the overlap
/// period of rotated tokens.
pub(crate) fn seconds() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// Returns the CPU time used by the current thread.
pub(crate) fn cpu() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_never_goes_back() {
        let earlier = now();
        assert!(earlier.0 > 0);
        assert!(now() >= earlier);
    }
}
