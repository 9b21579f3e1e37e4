//! The peers that this node has lost, and those that should not lead.
//!
//! A peer is *lost* when its connection is gone, or when it has sent nothing for an election timeout. The followers of
//! a lost leader elect another at once.
//!
//! Invariant: all of this is a hint. A wrong loss can cost an election, but never an answer.

use std::collections::BTreeMap;

use super::{crash_loop::CrashLoop, message::Ping, peer_space::PeerSpace, settings::Settings};
use crate::model::types::NodeId;

/// The peers that a node has lost, and those that are unfit to lead.
#[derive(Debug, Default)]
pub(crate) struct PeerHealth {
    /// The ticks since each peer's last message. A peer leaves the table when it has fallen silent.
    silent_ticks: BTreeMap<NodeId, u64>,
    /// The peer whose message was last noted in this tick. Messages come in runs, and only the first needs a lookup.
    last_sender: Option<NodeId>,
    lost: BTreeMap<NodeId, Loss>,
    /// The last ping of each peer that has lately sent one.
    pings: Vec<(NodeId, Ping)>,
    /// The peers that have lately failed while they led.
    crash_loops: BTreeMap<NodeId, CrashLoop>,
    /// The hash of the zone whose nodes should lead.
    pub(crate) leader_zone: Option<u64>,
    pub(crate) space: PeerSpace,
}

#[derive(Clone, Copy, Debug)]
struct Loss {
    cause: LossCause,
    ticks: u64,
}

/// The evidence by which a peer is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LossCause {
    /// The connection is gone. A new one ends the loss.
    Connection,
    /// The peer owes heartbeats, and has sent nothing for an election timeout. A message ends the loss.
    Silence,
}

impl PeerHealth {
    /// Notes a message of a peer.
    #[inline]
    pub(crate) fn record_contact(&mut self, peer: NodeId) {
        if self.last_sender != Some(peer) {
            self.last_sender = Some(peer);
            self.silent_ticks.insert(peer, 0);
            self.end_loss(peer, LossCause::Silence);
        }
    }

    /// Notes a new connection to a peer.
    pub(crate) fn connected(&mut self, peer: NodeId) {
        self.end_loss(peer, LossCause::Connection);
    }

    fn end_loss(&mut self, peer: NodeId, cause: LossCause) {
        if self.lost.get(&peer).is_some_and(|loss| loss.cause == cause) {
            self.lost.remove(&peer);
        }
    }

    /// Begins the loss of a peer.
    pub(crate) fn mark_lost(&mut self, peer: NodeId, cause: LossCause) {
        self.lost.insert(peer, Loss { cause, ticks: 0 });
    }

    /// Counts the loss of a peer as a failure, if the peer led or has failed before.
    pub(crate) fn record_failure(&mut self, peer: NodeId, was_leader: bool, settings: &Settings) {
        if let Some(crash_loop) = self.crash_loops.get_mut(&peer) {
            crash_loop.record_failure(was_leader, settings);
        } else if was_leader {
            self.crash_loops.insert(peer, CrashLoop::FIRST_FAILURE);
        }
    }

    /// Whether a peer has failed so often that it should not lead yet.
    pub(crate) fn is_on_probation(&self, peer: NodeId, settings: &Settings) -> bool {
        self.crash_loops.get(&peer).is_some_and(|crash_loop| crash_loop.is_on_probation(settings))
    }

    /// Counts a tick. Returns the peers that have now been silent for an election timeout.
    pub(crate) fn tick(&mut self, settings: &Settings) -> Vec<NodeId> {
        let election_ticks = settings.election_ticks;
        self.last_sender = None;
        self.space.tick(election_ticks);

        // The time in which a peer is down proves nothing about it.
        self.crash_loops.retain(|peer, crash_loop| {
            if self.silent_ticks.contains_key(peer) {
                crash_loop.tick();
            }
            !crash_loop.is_expired(settings)
        });

        // A loss ends after an election timeout, since raft's own timeouts have taken over by then. So a peer that
        // reaches this node in one direction only can lead again.
        self.lost.retain(|_, loss| {
            loss.ticks += 1;
            loss.ticks < election_ticks
        });

        // A silent peer leaves the table, so it is reported once for each silence.
        let mut silent = Vec::new();
        self.silent_ticks.retain(|peer, ticks| {
            *ticks += 1;
            let is_silent = *ticks >= election_ticks;
            silent.extend(is_silent.then_some(*peer));
            !is_silent
        });
        silent
    }

    /// Takes the recent pings, ascending by peer.
    pub(crate) fn record_pings(&mut self, pings: Vec<(NodeId, Ping)>) {
        self.pings = pings;
    }

    pub(crate) fn last_ping(&self, peer: NodeId) -> Option<Ping> {
        let at = self.pings.binary_search_by_key(&peer, |(node, _)| *node).ok()?;
        Some(self.pings[at].1)
    }

    /// Whether a peer has said that it should not lead.
    pub(crate) fn is_ineligible(&self, peer: NodeId) -> bool {
        self.last_ping(peer).is_some_and(|ping| ping.is_ineligible)
    }

    /// Whether a peer has sent nothing for an election timeout.
    pub(crate) fn is_unresponsive(&self, peer: NodeId) -> bool {
        !self.silent_ticks.contains_key(&peer)
    }

    /// Whether a peer is lost, by either cause.
    pub(crate) fn is_lost(&self, peer: NodeId) -> bool {
        self.lost.contains_key(&peer)
    }

    /// Whether a peer is lost because its connection is gone.
    #[inline]
    pub(crate) fn is_disconnected(&self, peer: NodeId) -> bool {
        !self.lost.is_empty() && self.lost.get(&peer).is_some_and(|loss| loss.cause == LossCause::Connection)
    }
}
