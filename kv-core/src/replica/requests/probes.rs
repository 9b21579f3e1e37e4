//! Probes, by which a replica that does not lead learns how old its state is.
//!
//! At a replica that does not lead, a read of bounded age asks the leader for an index by a probe of our own. The state
//! is then at most as old as the moment at which the probe was sent, on this node's clock. A heartbeat does not show
//! how old a state is. At the leader such a read shares a round, and its age reaches back to when that began: a leader
//! that stood still meanwhile may have been deposed, and does not know it. A read that wants a newer state than an
//! answer can prove goes on asking once a tick, not as fast as the network brings answers.
//!
//! A peer's message about reads counts only if the peer holds the shard, and an answer to a probe only from the leader
//! that was asked: a node that could answer for another could have old states taken for new ones. A peer waits with its
//! newest probe only.

use super::{
    Requests,
    reads::{Read, Reads},
};
use crate::{
    model::types::{LogIndex, NodeId, Time},
    replica::{
        consensus::{Consensus, INDEX_MAX, OUT_OF_RANGE},
        machine::Machine,
    },
    storage::disk::StateStore,
    turn::{Context, message::PeerMessage},
};

/// Reads of bounded age at a replica that does not lead.
#[derive(Debug, Default)]
pub(super) struct FollowerReads {
    /// Waiting for a state that is fresh enough.
    pub(super) waiting: Vec<Read>,
    /// The probe under way.
    pub(super) probe: Option<Probe>,
    /// The state is at least as new as everything acknowledged before this time.
    pub(super) fresh_as_of: Option<Time>,
}

#[derive(Debug)]
pub(super) struct Probe {
    number: u64,
    /// The leader that was asked.
    of: NodeId,
    asked_at: Time,
    ticks: u64,
    index: Option<LogIndex>,
    /// The node that was asked knows no index: it does not lead any more, or too many wait there. It is asked again at
    /// the next tick, or the two would go on asking and answering as fast as the network allows.
    in_vain: bool,
}

impl Reads {
    /// The probe's index is applied: the state is as new as the moment at which the probe was sent.
    pub(super) fn settle_probe(&mut self, applied: LogIndex) {
        let follower = &mut self.follower;
        if let Some(probe) = &follower.probe
            && let Some(index) = probe.index
        {
            // The leader has proven the index, not this state: the state is that new only once it has applied so far.
            if index > applied {
                point!(ProbeWaitedForApply);
                return;
            }
            follower.fresh_as_of = follower.fresh_as_of.max(Some(probe.asked_at));
            follower.probe = None;
        }
    }
}

impl Requests {
    /// Sends a probe for the reads of bounded age that wait, if none is under way, or none that may still be answered.
    pub(crate) fn ask_probe<S: StateStore>(
        &mut self,
        is_tick: bool,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_, S>,
    ) {
        let election_ticks = cx.settings.election_ticks;
        if let Some(probe) = &mut self.reads.follower.probe {
            probe.ticks += u64::from(is_tick);
            let is_lost = probe.index.is_none() && probe.ticks >= election_ticks;
            if !(is_lost || (probe.in_vain && is_tick)) {
                return;
            }
            point!(ProbeAskedAgain if !probe.in_vain);
            self.reads.follower.probe = None;
        }
        let is_idle = self.reads.follower.waiting.is_empty()
            && !(is_tick && consensus.needs_current_index() && machine.state().is_some())
            && !self.watches.need_a_probe(self.reads.follower.fresh_as_of, cx.now);
        if is_idle || consensus.leads() {
            return;
        }
        let Some(leader) = consensus.leader() else { return };
        self.reads.follower.waiting.iter_mut().for_each(|read| read.asked = true);
        let number = cx.unique.next_number();
        self.reads.follower.probe =
            Some(Probe { number, of: leader, asked_at: cx.now, ticks: 0, index: None, in_vain: false });
        cx.send(
            leader,
            PeerMessage::ReadProbe { shard: self.shard, probe: number, is_watched: !self.watches.is_idle() },
        );
    }

    /// Another replica asks for a current index.
    pub(crate) fn probed<S: StateStore>(
        &mut self,
        from: NodeId,
        probe: u64,
        is_watched: bool,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) {
        if !consensus.leads() || self.reads.len() >= cx.settings.waiting_requests_max {
            point!(ProbeRefused);
            cx.send(from, PeerMessage::ReadProbeAnswer { shard: self.shard, probe, index: None });
            return;
        }
        // A replica that asks anew no longer waits for the answer to its last probe.
        self.reads.probes.insert(from, probe);
        if is_watched {
            self.watches.follower_is_watched();
        }
    }

    /// The leader's answer to this replica's probe.
    pub(crate) fn probe_answered<S: StateStore>(
        &mut self,
        from: NodeId,
        number: u64,
        index: Option<LogIndex>,
        cx: &mut Context<'_, S>,
    ) {
        if index.is_some_and(|index| index.0 > INDEX_MAX) {
            return cx.refuse_message(from, self.shard, OUT_OF_RANGE);
        }
        let Some(probe) = self.reads.follower.probe.as_mut().filter(|probe| probe.number == number) else {
            point!(ProbeAnsweredLate);
            return;
        };
        if probe.of != from {
            return cx.refuse_message(from, self.shard, "it answers what another was asked");
        }
        match index {
            Some(index) => probe.index = Some(index),
            None => {
                point!(ProbeInVain);
                probe.in_vain = true;
            }
        }
    }
}
