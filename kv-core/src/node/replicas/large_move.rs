//! Dedicates the node's replica move bandwidth to one large shard at a time.
//!
//! A move only completes if its files are transferred faster than the shard is written to. Two moves that share the
//! bandwidth each take twice as long, and have twice as much to catch up on. A large move therefore keeps the bandwidth
//! across successive rounds, for as long as it uses it.

use crate::model::types::{NodeId, ShardId};

/// Number of idle ticks after which a large replica move loses its exclusive use of the node's bandwidth for moves. A
/// move is idle while its receiver sends no requests. The timeout is longer than the receiver needs to install a
/// snapshot.
const IDLE_TICKS_MAX: u64 = 60;
/// Maximum number of snapshot transfers for which one large replica move has exclusive use of the node's bandwidth for
/// moves. The limit keeps a move that never catches up from blocking the others.
const STREAMS_MAX: u32 = 16;

/// Tracks which large replica, if any, currently has exclusive use of the node's bandwidth for replica moves.
#[derive(Debug, Default)]
pub(super) struct LargeMoveSlot(Option<Holder>);

#[derive(Debug)]
struct Holder {
    key: (ShardId, NodeId),
    idle_ticks: u64,
    streams: u32,
}

impl LargeMoveSlot {
    /// Checks whether a snapshot of the large `shard` may be sent to the node `to`. Only one large replica moves at a
    /// time, so this move acquires the slot if no other move holds it.
    pub(super) fn admits(&mut self, shard: ShardId, to: NodeId) -> bool {
        let holder = self.0.get_or_insert(Holder { key: (shard, to), idle_ticks: 0, streams: 0 });
        holder.streams += u32::from(holder.key == (shard, to));
        holder.key == (shard, to)
    }

    /// Resets a replica move's idle timer, because the receiver requested part of a file or reported that it is still
    /// verifying the snapshot.
    pub(super) fn record_request(&mut self, shard: ShardId, to: NodeId) {
        if let Some(holder) = self.0.as_mut().filter(|holder| holder.key == (shard, to)) {
            holder.idle_ticks = 0;
        }
    }

    pub(super) fn tick(&mut self, is_done: impl Fn(ShardId, NodeId) -> bool) {
        self.0.take_if(|holder| {
            holder.idle_ticks += 1;
            holder.idle_ticks > IDLE_TICKS_MAX || holder.streams > STREAMS_MAX || is_done(holder.key.0, holder.key.1)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_keeps_the_slot_until_it_is_done_idle_or_at_the_stream_limit() {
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
