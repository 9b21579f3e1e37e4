//! Gives the node's rate of moves to one large shard at a time.
//!
//! A move ends only if its files go faster than its shard is written. Two moves that share the rate each take twice as
//! long, and have twice as much to catch up with. So a large move keeps the rate from round to round, while it uses it.

use crate::model::types::{NodeId, ShardId};

/// Ticks without a request of the receiver after which another move may begin. An install takes less.
const IDLE_TICKS_MAX: u64 = 60;
/// Streams after which another move may begin too: this one may never end.
const STREAMS_MAX: u32 = 16;

/// The move that has the rate, if there is one.
#[derive(Debug, Default)]
pub(super) struct LargeMoveSlot(Option<Holder>);

#[derive(Debug)]
struct Holder {
    of: (ShardId, NodeId),
    idle_ticks: u64,
    streams: u32,
}

impl LargeMoveSlot {
    /// Whether a stream of a large shard may begin.
    pub(super) fn admits(&mut self, shard: ShardId, to: NodeId) -> bool {
        let holder = self.0.get_or_insert(Holder { of: (shard, to), idle_ticks: 0, streams: 0 });
        holder.streams += u32::from(holder.of == (shard, to));
        holder.of == (shard, to)
    }

    /// A receiver has requested a piece, or says that it still verifies.
    pub(super) fn record_request(&mut self, shard: ShardId, to: NodeId) {
        if let Some(holder) = self.0.as_mut().filter(|holder| holder.of == (shard, to)) {
            holder.idle_ticks = 0;
        }
    }

    pub(super) fn tick(&mut self, is_done: impl Fn(ShardId, NodeId) -> bool) {
        self.0.take_if(|holder| {
            holder.idle_ticks += 1;
            holder.idle_ticks > IDLE_TICKS_MAX || holder.streams > STREAMS_MAX || is_done(holder.of.0, holder.of.1)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_keeps_the_rate_until_it_is_done_or_idle_or_endless() {
        let first = ShardId(1);
        let second = ShardId(2);
        let to = NodeId(4);
        let ticks_until_second = |is_busy: bool, has_rounds: bool, done_at: u64| {
            let mut rate = LargeMoveSlot::default();
            assert!(rate.admits(first, to));
            (1..).find(|tick| {
                rate.record_request(if is_busy { first } else { second }, to);
                assert!(!has_rounds || rate.admits(first, to));
                rate.tick(|_, _| *tick == done_at);
                rate.admits(second, to)
            })
        };
        assert_eq!(ticks_until_second(true, false, 1_000), Some(1_000));
        assert_eq!(ticks_until_second(false, false, 1_000), Some(IDLE_TICKS_MAX + 1));
        assert_eq!(ticks_until_second(true, true, 1_000), Some(STREAMS_MAX.into()));
    }
}
