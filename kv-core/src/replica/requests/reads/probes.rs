//! Probes, which are ReadIndex requests that a follower uses to bound the staleness of its state.
//!
//! To serve a bounded-staleness read, a follower sends the leader a *probe* that requests a read index. Once that index
//! is applied, the state is current as of the time the probe was sent, measured on this node's clock. Heartbeats can't
//! establish how stale a state is. On the leader, a ReadIndex round takes the place of the probe, and staleness is
//! measured from the start of the round, because a leader that stalled in the meantime may have been deposed without
//! knowing it. Either kind of confirmation can be reused by all later reads whose bound it satisfies. If a read's own
//! probe or round takes longer than its bound, the read is served as a linearizable read, with a staleness of 0.
//!
//! A read-related message is only accepted from a peer that has a replica of the shard, and a probe response only from
//! the leader that the probe was sent to. If one node could respond on behalf of another, it could make stale states
//! appear current. The leader only queues each peer's latest probe.

use super::Read;
use crate::{
    model::types::{LogIndex, NodeId, ShardId, Time},
    replica::consensus::{Consensus, validate::INDEX_MAX},
    turn::{Context, io::MessageRefusal, message::PeerMessage},
};

/// The bounded-staleness reads that are pending on a replica that is not the leader.
#[derive(Debug, Default)]
pub(in crate::replica::requests) struct FollowerReads {
    /// Reads that are waiting for the state to be confirmed as fresh enough.
    pub(in crate::replica::requests) waiting: Vec<Read>,
    /// The in-flight ReadIndex probe to the leader, if any.
    probe: Option<Probe>,
}

#[derive(Debug)]
struct Probe {
    number: u64,
    /// The node that this follower sent its ReadIndex request to, which was the leader at the time.
    sent_to: NodeId,
    sent_at: Time,
    ticks: u64,
    index: Option<LogIndex>,
    /// Whether this follower's ReadIndex request was rejected, because the receiver is no longer the leader or has too
    /// many pending requests. The request is only resent on the next tick, to avoid a tight loop of retries and
    /// rejections.
    is_rejected: bool,
}

impl FollowerReads {
    /// Completes the ReadIndex probe if its read index is applied. Returns the time when the probe was sent, as of
    /// which the state is now known to be current.
    pub(in crate::replica::requests) fn settle_probe(&mut self, applied: LogIndex) -> Option<Time> {
        let index = self.probe.as_ref()?.index?;
        // The leader confirmed the index, not this replica's state. The state is only current once it has applied that
        // index.
        if index > applied {
            point!(ProbeWaitedForApply);
            return None;
        }
        self.waiting.iter_mut().for_each(|read| read.is_confirmed |= read.is_probe_sent);
        self.probe.take().map(|probe| probe.sent_at)
    }

    pub(super) fn is_probing(&self) -> bool {
        self.probe.is_some()
    }

    /// Cancels this follower's in-flight ReadIndex request. Called after a change of leader or a clock jump, either of
    /// which invalidates the response.
    pub(super) fn cancel_probe(&mut self) {
        self.probe = None;
        self.waiting.iter_mut().for_each(|read| read.is_probe_sent = false);
    }

    /// Drops the in-flight ReadIndex probe if it was rejected or has timed out, so that it can be retried. Called on
    /// every tick.
    pub(in crate::replica::requests) fn tick(&mut self, election_ticks: u64) {
        let Some(probe) = &mut self.probe else { return };
        probe.ticks += 1;

        // A probe that received its index doesn't time out. It is only waiting for that index to be applied.
        if probe.is_rejected || (probe.index.is_none() && probe.ticks >= election_ticks) {
            point!(ProbeRetried if !probe.is_rejected);
            self.probe = None;
        }
    }

    /// Sends a ReadIndex probe to the leader, if the leader is known. `is_watched` requests that the leader broadcast
    /// each commit immediately.
    pub(in crate::replica::requests) fn send_probe(
        &mut self,
        is_watched: bool,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        debug_assert!(self.probe.is_none(), "a follower has one probe under way");
        let Some(leader) = consensus.leader() else { return };
        self.waiting.iter_mut().for_each(|read| read.is_probe_sent = true);
        let number = cx.unique.next_number();
        self.probe =
            Some(Probe { number, sent_to: leader, sent_at: cx.now, ticks: 0, index: None, is_rejected: false });
        cx.send(leader, PeerMessage::ReadProbe { shard: consensus.shard(), probe: number, is_watched });
    }

    /// Handles the leader's response to this replica's ReadIndex probe. `index` is `None` if the probe was rejected.
    pub(in crate::replica::requests) fn handle_probe_response(
        &mut self,
        from: NodeId,
        number: u64,
        index: Option<LogIndex>,
        shard: ShardId,
        cx: &mut Context<'_>,
    ) {
        if index.is_some_and(|index| index.0 > INDEX_MAX) {
            return cx.refuse_message(from, shard, MessageRefusal::OutOfRange);
        }
        let Some(probe) = self.probe.as_mut().filter(|probe| probe.number == number) else {
            point!(ProbeAnsweredLate);
            return;
        };
        if probe.sent_to != from {
            return cx.refuse_message(from, shard, MessageRefusal::ProbeAnsweredByOther);
        }
        match index {
            Some(index) => probe.index = Some(index),
            None => {
                point!(ProbeNotConfirmed);
                probe.is_rejected = true;
            }
        }
    }
}
