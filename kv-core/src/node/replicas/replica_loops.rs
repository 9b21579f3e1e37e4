//! Loops over the replicas: over all of them at a tick, over those that a turn has touched, and over those that may
//! have a checkpoint to begin.
//!
//! There may be a thousand replicas, visited twenty times a second, and most of them are quiescent. So a visit of all
//! is one walk, which touches only replicas for which a pass could do anything.

use super::{Replicas, slots::Slot, sort_and_dedup};
use crate::{
    model::types::{BatchNumber, NodeId, ShardId},
    replica::{Replica, consensus::heartbeats::TickWork},
    state::ShardState,
    turn::{
        Context,
        message::{Heartbeat, RaftMessage},
    },
};

impl Replicas {
    /// A tick for every replica; returns the bytes of all sessions.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) -> usize {
        let may_rest = cx.pressure.allows_quiescence();
        let mut sessions_bytes = 0;
        for slot in self.slots.all() {
            let shard = slot.shard;
            if may_rest && let Some(quiescence) = slot.quiescence {
                sessions_bytes += quiescence.sessions_bytes;
                match quiescence.heartbeats.tick() {
                    TickWork::None => continue,
                    TickWork::SendHeartbeats => {
                        self.touched.push(shard);
                        continue;
                    }
                    TickWork::Wake => {}
                }
            } else {
                sessions_bytes += slot.replica.state().map_or(0, ShardState::sessions_bytes);
            }

            let needs_pass = slot.run_catching_panics(&mut self.memtable_bytes, cx, |replica, cx| {
                replica.tick(cx);
                replica.needs_pass(cx)
            });

            // A replica that has panicked gets a pass too, so that its new status is reported.
            if needs_pass != Some(false) {
                self.touched.push(shard);
            }
        }
        sessions_bytes
    }

    /// Takes a message of raft's in place of a quiescent replica, which knows its peers; false if it is for the replica
    /// to judge.
    #[inline]
    pub(crate) fn handle_quiescent_heartbeat(&mut self, from: NodeId, shard: ShardId, message: &RaftMessage) -> bool {
        let Some(quiescence) = self.slots.quiescence(shard) else { return false };
        let is_handled = quiescence.heartbeats.receive(from, message);
        if is_handled && quiescence.heartbeats.has_unsent() {
            self.touched.push(shard);
        }
        is_handled
    }

    /// Gives a replica a message of raft's.
    #[inline]
    pub(crate) fn step(&mut self, from: NodeId, shard: ShardId, message: &RaftMessage, cx: &mut Context<'_>) {
        let needs_pass = self.run(shard, cx, |replica, cx| {
            replica.step(from, message, cx);
            // The answer to a heartbeat mostly leaves nothing to do, so heartbeats and their answers get a pass only if
            // they need one.
            Heartbeat::of(message).is_none() || replica.needs_pass(cx)
        });
        if needs_pass != Some(false) {
            self.touch(shard);
        }
    }

    /// A message to a node did not arrive: one of this shard, or any.
    pub(crate) fn undelivered(&mut self, to: NodeId, shard: Option<ShardId>, cx: &mut Context<'_>) {
        for shard in shard.map_or_else(|| self.shards().to_vec(), |shard| vec![shard]) {
            self.work_on(shard, cx, |replica, _| {
                if let Some(peer) = replica.replica_on(to) {
                    replica.report_unreachable(peer);
                }
            });
        }
    }

    /// A peer is lost: the replicas that follow it elect another leader at once.
    pub(crate) fn handle_leader_loss(&mut self, peer: NodeId, cx: &mut Context<'_>) {
        let followers = self.iter().filter(|replica| replica.leader() == Some(peer));
        for shard in followers.map(Replica::shard).collect::<Vec<_>>() {
            self.work_on(shard, cx, |replica, cx| replica.lose_leader(cx));
        }
    }

    /// The log has synced a block: the replicas that have waited for it go on. `send_snapshot` gets raft's messages
    /// with snapshots.
    pub(crate) fn synced(
        &mut self,
        block: BatchNumber,
        cx: &mut Context<'_>,
        mut send_snapshot: impl FnMut(ShardId, RaftMessage, &mut Self, &mut Context<'_>),
    ) {
        let waiting: Vec<ShardId> = self.iter().filter(|replica| replica.waits_for_log()).map(Replica::shard).collect();
        for shard in waiting {
            for message in self.work_on(shard, cx, |replica, cx| replica.synced(block, cx)).unwrap_or_default() {
                send_snapshot(shard, message, self, cx);
            }
        }
    }

    /// The pass over all replicas that were touched: each proposes, syncs, applies and answers. `send_snapshot` gets
    /// raft's messages with snapshots.
    pub(crate) fn advance(
        &mut self,
        cx: &mut Context<'_>,
        mut send_snapshot: impl FnMut(ShardId, RaftMessage, &mut Self, &mut Context<'_>),
    ) {
        let mut touched = std::mem::take(&mut self.touched);
        sort_and_dedup(&mut touched);

        // Replicas that have only sent heartbeats leave the list: their status has not changed.
        touched.retain(|shard| {
            if let Some(quiescence) = self.slots.quiescence(*shard) {
                quiescence.heartbeats.send(*shard, cx.outputs);
                return false;
            }

            let advanced = self.run(*shard, cx, |replica, cx| {
                if replica.pass_heartbeats(cx) {
                    return None;
                }
                let snapshots = replica.advance(cx);
                Some((snapshots, replica.has_more_work(cx)))
            });
            match advanced {
                Some(None) => return false,
                Some(Some((snapshots, is_unfinished))) => {
                    if is_unfinished {
                        self.unfinished.push(*shard);
                    }
                    for message in snapshots {
                        send_snapshot(*shard, message, self, cx);
                    }
                }
                None => {}
            }
            true
        });

        // The pass may have touched more replicas, and they must stay on the list.
        touched.append(&mut self.touched);
        self.touched = touched;
    }

    /// In a turn without a tick: has the replicas that were touched begin the checkpoints that are due.
    pub(crate) fn checkpoint_touched(&mut self, cx: &mut Context<'_>) {
        sort_and_dedup(&mut self.touched);
        for shard in &self.touched {
            if let Some(slot) = self.slots.slot(*shard) {
                slot.run_catching_panics(&mut self.memtable_bytes, cx, |replica, cx| replica.checkpoint_if_due(cx));
            }
        }
    }

    /// In a turn with a tick: has all replicas begin the checkpoints that are due, and lets those without work become
    /// quiescent. Returns the bytes of the entries that all keep.
    pub(crate) fn checkpoint_all(&mut self, cx: &mut Context<'_>) -> usize {
        let may_rest = cx.pressure.allows_quiescence();
        let mut log_bytes = 0;
        for Slot { shard, quiescence, replica } in self.slots.all() {
            // A replica stays quiescent until a checkpoint may be due by its age, unless the node's pressure wakes all
            // of them.
            if let Some(quiescence) = quiescence.as_mut().filter(|_| may_rest)
                && quiescence.skip_checkpoint_check()
            {
                log_bytes += quiescence.log_bytes;
                continue;
            }
            self.touched.push(shard);

            let slot = Slot { shard, quiescence: &mut *quiescence, replica: &mut *replica };
            let next = slot.run_catching_panics(&mut self.memtable_bytes, cx, |replica, cx| {
                replica.tick_checkpoints(cx);
                replica.quiesce(cx)
            });
            log_bytes += replica.log_bytes();
            *quiescence = next.flatten();
        }
        log_bytes
    }
}
