//! Bounds the time that the event loop loses to reads which were meant not to wait.
//!
//! Some systems can't tell whether a read would wait, so the loop just reads. Even `RWF_NOWAIT` hands a miss to the
//! device, and waits while that one's queue is full. So the loop times its reads. While too many were slow it makes
//! none, and all go to the reader threads.

use std::time::{Duration, Instant};

/// Slow reads may take one part in so many of the loop's time.
const PARTS: u32 = 8;
/// They may take so long in a row, and one read more.
const BURST: Duration = Duration::from_millis(20);
/// A read counts for at most so long. The process may have been paused in it.
const COUNTED_MAX: Duration = Duration::from_millis(500);
/// A read of cached bytes takes less than so many microseconds, and one more for each [`CACHED_BYTES_PER_MICRO`].
const CACHED_MICROS: u64 = 50;
const CACHED_BYTES_PER_MICRO: u64 = 256;

#[derive(Default)]
pub(super) struct Stalls {
    /// The time by which the slow reads so far are within their share.
    paid_at: Option<Instant>,
}

impl Stalls {
    pub(super) fn allow_a_read(&self, now: Instant) -> bool {
        self.paid_at.is_none_or(|paid_at| paid_at <= now + BURST * (PARTS - 1))
    }

    pub(super) fn note_read(&mut self, began: Instant, took: Duration, bytes: usize) {
        if took > Duration::from_micros(CACHED_MICROS + bytes as u64 / CACHED_BYTES_PER_MICRO) {
            let from = self.paid_at.map_or(began, |paid_at| paid_at.max(began));
            self.paid_at = Some(from + took + took.min(COUNTED_MAX) * (PARTS - 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reads_get_their_share_of_the_time_and_quick_ones_all() {
        for (micros, expected) in [(5, 8_000..=8_000), (1_000, 1_000..=1_020), (8_000, 1_000..=1_003)] {
            let mut stalls = Stalls::default();
            let start = Instant::now();
            let took = Duration::from_micros(micros);
            let mut reads = 0;
            for now in (0..8_000).map(|step| start + took * step) {
                if stalls.allow_a_read(now) {
                    stalls.note_read(now, took, 4_096);
                    reads += 1;
                }
            }
            assert!(expected.contains(&reads), "{reads} reads of {micros} us");
        }
    }
}
