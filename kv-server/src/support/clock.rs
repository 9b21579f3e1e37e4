//! The clock of a node. It is monotonic and includes the time that the machine was suspended.

use std::time::{Duration, UNIX_EPOCH};

use kv_core::types::Time;
use rustix::time::{ClockId, clock_gettime};

/// The monotonic clock of Linux stands still during a suspend.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
/// That of macOS goes on, unlike the one behind `std::time::Instant`. Other systems are not tested.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// The current time, in microseconds since an arbitrary moment before the process started.
pub(crate) fn now() -> Time {
    let now = clock_gettime(CLOCK);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    Time(seconds * 1_000_000 + nanos / 1_000)
}

/// Seconds since 1970 by the system's clock, for the audit and for the overlap of tokens.
pub(crate) fn seconds() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// The CPU time of the process without this thread.
pub(crate) fn cpu_of_other_threads() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default().saturating_sub(cpu())
}

/// The CPU time of this thread.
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
