//! Lets a move go faster than the rate of moves while its shard is written, so that it ends.
//!
//! All that is written during a round must be sent in the next. At a fixed rate, rounds would stop shrinking once the
//! writes came near it. So each written byte lets the stream send two more. Then the writes during a copy have less than
//! half of its bytes, however fast they come. With only one byte for each, fast writes would pile up obsolete records
//! until a merge replaced the pinned files, and the move would start over.

/// The bytes that a stream may send for each byte that is written.
const CREDIT_FACTOR: u64 = 2;
/// Each tick takes one of so many parts of the credit, since a stream could not use a burst within one tick.
const SPREAD_TICKS: u64 = 8;

/// The bytes that one stream may send beyond the rate.
#[derive(Debug)]
pub(super) struct WriteCredit {
    /// The replica's count of appended bytes at the last tick.
    appended_bytes: u64,
    bytes: u64,
}

impl WriteCredit {
    pub(super) fn new(appended_bytes: u64) -> Self {
        Self { appended_bytes, bytes: 0 }
    }

    /// Takes out the share of a tick. It lapses if the stream does not use it, so credit never piles up.
    pub(super) fn tick(&mut self, appended_bytes: u64) -> u64 {
        self.bytes += CREDIT_FACTOR * appended_bytes.saturating_sub(self.appended_bytes);
        self.appended_bytes = appended_bytes;

        let share = self.bytes.div_ceil(SPREAD_TICKS);
        self.bytes -= share;
        share
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_during_the_stream_earn_credit_and_it_soon_lapses() {
        let mut credit = WriteCredit::new(5_000);
        assert_eq!(credit.tick(5_000), 0);
        assert_eq!((0..60).map(|_| credit.tick(6_000)).sum::<u64>(), 2_000);
        assert_eq!(credit.tick(6_000), 0);
    }
}
