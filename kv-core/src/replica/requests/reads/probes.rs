//! Probes, by which a replica that does not lead learns how old its state is.
//!
//! At a replica that does not lead, a read of bounded age requests an index from the leader by a *probe*. The state
//! is then at most as old as the moment at which the probe was sent, on this node's clock. A heartbeat does not show
//! how old a state is. At the leader a round takes the probe's place, and the age reaches back to when that began: a
//! leader that stood still meanwhile may have been deposed, and does not know it. Either proof serves all later reads
//! whose bound it is within. If a read's own probe or round takes longer than its bound, the read is answered as a
//! linearizable one, with an age of 0.
//!
//! A peer's message about reads counts only if the peer holds the shard, and an answer to a probe only from the leader
//! that got the probe: a node that could answer for another could have old states taken for new ones. A peer waits with
//! its newest probe only.

use super::Read;
use crate::{
    model::types::{LogIndex, NodeId, ShardId, Time},
    replica::consensus::{Consensus, validate::INDEX_MAX},
    turn::{Context, io::MessageRefusal, message::PeerMessage},
};

/// Reads of bounded age at a replica that does not lead.
#[derive(Debug, Default)]
pub(in crate::replica::requests) struct FollowerReads {
    /// Waiting for a state that is fresh enough.
    pub(in crate::replica::requests) waiting: Vec<Read>,
    /// The probe under way.
    probe: Option<Probe>,
}

#[derive(Debug)]
struct Probe {
    number: u64,
    /// The leader that got it.
    sent_to: NodeId,
    sent_at: Time,
    ticks: u64,
    index: Option<LogIndex>,
    /// That node knows no index: it does not lead any more, or too many wait there. The probe is resent at
    /// the next tick, or the two would exchange probes and refusals as fast as the network allows.
    is_rejected: bool,
}

impl FollowerReads {
    /// Ends the probe if its index is applied. Returns the moment at which it was sent, as of which the state is new.
    pub(in crate::replica::requests) fn settle_probe(&mut self, applied: LogIndex) -> Option<Time> {
        let index = self.probe.as_ref()?.index?;
        // The leader has proven the index, not this state: the state is that new only once it has applied so far.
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

    /// Forgets the probe under way: its answer would be that of an earlier leader, or of an earlier clock.
    pub(super) fn cancel_probe(&mut self) {
        self.probe = None;
        self.waiting.iter_mut().for_each(|read| read.is_probe_sent = false);
    }

    /// Each tick: gives up a probe that was refused, or whose answer is lost.
    pub(in crate::replica::requests) fn tick(&mut self, election_ticks: u64) {
        let Some(probe) = &mut self.probe else { return };
        probe.ticks += 1;

        // A probe that has its index does not time out: it only waits until the state has applied that far.
        if probe.is_rejected || (probe.index.is_none() && probe.ticks >= election_ticks) {
            point!(ProbeRetried if !probe.is_rejected);
            self.probe = None;
        }
    }

    /// Sends a probe to the leader, if one is known. `is_watched` has the leader report each commit at once.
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

    /// The leader's answer to this replica's probe.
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
