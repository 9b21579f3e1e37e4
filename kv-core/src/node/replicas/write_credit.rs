//! Lets a replica move exceed the move rate limit while its shard is being written to, so that the move eventually
//! finishes.
//!
//! Everything written during one transfer round must be sent in the next. With a fixed rate limit, rounds would stop
//! shrinking once the write rate approached the limit. Each byte written therefore lets the stream send two extra
//! bytes, so the writes during a round total less than half of that round's size, no matter how fast they arrive. With
//! only one extra byte, fast writes would accumulate obsolete records until a compaction replaced the pinned files, and
//! the move would start over.

/// Number of bytes that a snapshot stream may send on top of the rate limit, for each byte written to its shard.
const CREDIT_FACTOR: u64 = 2;
/// On each tick, a snapshot stream may spend its remaining bandwidth credit divided by this number. The credit is
/// spread out because a stream couldn't use a large burst within one tick.
const SPREAD_TICKS: u64 = 8;

/// Tracks how many bytes a snapshot stream may send on top of the rate limit, earned by writes to its shard.
#[derive(Debug)]
pub(super) struct WriteCredit {
    /// Total number of bytes appended to the replica's Raft log as of the last tick.
    appended_bytes: u64,
    bytes: u64,
}

impl WriteCredit {
    pub(super) fn new(appended_bytes: u64) -> Self {
        Self { appended_bytes, bytes: 0 }
    }

    /// Adds bandwidth credit for the bytes appended to the Raft log since the last tick. Then withdraws and returns the
    /// number of extra bytes that the snapshot stream may send in this tick. That allowance is lost if unused, so
    /// credit can't build up.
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
    fn only_writes_during_the_stream_earn_credit_and_it_soon_expires() {
        let mut credit = WriteCredit::new(5_000);
        assert_eq!(credit.tick(5_000), 0);
        assert_eq!((0..60).map(|_| credit.tick(6_000)).sum::<u64>(), 2_000);
        assert_eq!(credit.tick(6_000), 0);
    }
}
