//! Tracks which peers this node considers lost, and which should not be leaders.
//!
//! A peer is *lost* when its connection closes, or when it has sent nothing for an election timeout. The followers of a
//! lost leader start an election immediately.
//!
//! Invariant: all of this is only a hint. Wrongly considering a peer lost can cause an unnecessary election, but never
//! an incorrect response.

use std::collections::BTreeMap;

use super::{crash_loop::CrashLoop, message::Ping, peer_space::PeerSpace, settings::Settings};
use crate::model::types::NodeId;

/// A node's view of its peers' health: which are unreachable, and which are ineligible to lead.
#[derive(Debug, Default)]
pub(crate) struct PeerHealth {
    /// Number of ticks since each peer's last message. A peer is removed once it has been unresponsive for an election
    /// timeout.
    silent_ticks: BTreeMap<NodeId, u64>,
    /// The sender of the last message recorded in this tick. Messages arrive in bursts from the same peer, and only the
    /// first one needs a map lookup.
    last_sender: Option<NodeId>,
    lost: BTreeMap<NodeId, Loss>,
    /// The latest ping from each peer that sent one recently, sorted by peer id.
    pings: Vec<(NodeId, Ping)>,
    /// The failure history of peers that recently failed while they were leaders.
    crash_loops: BTreeMap<NodeId, CrashLoop>,
    /// The hash of the name of the zone in which leaders should be placed, if one is configured.
    pub(crate) leader_zone: Option<u64>,
    pub(crate) space: PeerSpace,
}

#[derive(Clone, Copy, Debug)]
struct Loss {
    cause: LossCause,
    ticks: u64,
}

/// The reason why a peer is considered lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LossCause {
    /// The peer is considered lost because its connection closed. Reconnecting clears this state.
    Connection,
    /// The peer is considered lost because it should be sending heartbeats, but has sent nothing for an election
    /// timeout. Any message from the peer clears this state.
    Silence,
}

impl PeerHealth {
    /// Records that a message was received from a peer.
    #[inline]
    pub(crate) fn record_contact(&mut self, peer: NodeId) {
        if self.last_sender != Some(peer) {
            self.last_sender = Some(peer);
            self.silent_ticks.insert(peer, 0);
            self.end_loss(peer, LossCause::Silence);
        }
    }

    /// Records that a connection to a peer was established.
    pub(crate) fn connected(&mut self, peer: NodeId) {
        self.end_loss(peer, LossCause::Connection);
    }

    fn end_loss(&mut self, peer: NodeId, cause: LossCause) {
        if self.lost.get(&peer).is_some_and(|loss| loss.cause == cause) {
            self.lost.remove(&peer);
        }
    }

    /// Marks a peer as lost for the given reason.
    pub(crate) fn mark_lost(&mut self, peer: NodeId, cause: LossCause) {
        self.lost.insert(peer, Loss { cause, ticks: 0 });
    }

    /// Records a peer's failure in order to detect crash loops. The failure only counts if the peer was a leader, or
    /// has other recent failures on record.
    pub(crate) fn record_failure(&mut self, peer: NodeId, was_leader: bool, settings: &Settings) {
        if let Some(crash_loop) = self.crash_loops.get_mut(&peer) {
            crash_loop.record_failure(was_leader, settings);
        } else if was_leader {
            self.crash_loops.insert(peer, CrashLoop::FIRST_FAILURE);
        }
    }

    /// Returns whether a peer is on probation after repeated recent failures, and should not be given leadership yet.
    pub(crate) fn is_on_probation(&self, peer: NodeId, settings: &Settings) -> bool {
        self.crash_loops.get(&peer).is_some_and(|crash_loop| crash_loop.is_on_probation(settings))
    }

    /// Advances all timers by one tick. Returns the peers that have just reached an election timeout without sending a
    /// message.
    pub(crate) fn tick(&mut self, settings: &Settings) -> Vec<NodeId> {
        let election_ticks = settings.election_ticks;
        self.last_sender = None;
        self.space.tick(election_ticks);

        // Time during which a peer is down does not count towards its probation.
        self.crash_loops.retain(|peer, crash_loop| {
            if self.silent_ticks.contains_key(peer) {
                crash_loop.tick();
            }
            !crash_loop.is_expired(settings)
        });

        // A peer stops counting as lost after an election timeout, since Raft's own timeouts have taken over by then.
        // This allows a peer with only one-way connectivity to this node to lead again.
        self.lost.retain(|_, loss| {
            loss.ticks += 1;
            loss.ticks < election_ticks
        });

        // An unresponsive peer is removed from the map, so it is only reported once per outage.
        let mut silent = Vec::new();
        self.silent_ticks.retain(|peer, ticks| {
            *ticks += 1;
            let is_silent = *ticks >= election_ticks;
            silent.extend(is_silent.then_some(*peer));
            !is_silent
        });
        silent
    }

    /// Replaces the recorded pings with the latest one from each peer. `pings` must be sorted by peer id.
    pub(crate) fn record_pings(&mut self, pings: Vec<(NodeId, Ping)>) {
        self.pings = pings;
    }

    pub(crate) fn last_ping(&self, peer: NodeId) -> Option<Ping> {
        let at = self.pings.binary_search_by_key(&peer, |(node, _)| *node).ok()?;
        Some(self.pings[at].1)
    }

    /// Returns whether a peer's latest ping declared it ineligible to lead.
    pub(crate) fn is_ineligible(&self, peer: NodeId) -> bool {
        self.last_ping(peer).is_some_and(|ping| ping.is_ineligible)
    }

    /// Returns whether a peer has sent no message for at least an election timeout.
    pub(crate) fn is_unresponsive(&self, peer: NodeId) -> bool {
        !self.silent_ticks.contains_key(&peer)
    }

    /// Returns whether a peer is currently considered lost, due to either a closed connection or a timeout.
    pub(crate) fn is_lost(&self, peer: NodeId) -> bool {
        self.lost.contains_key(&peer)
    }

    /// Returns whether a peer is considered lost because its connection was closed.
    #[inline]
    pub(crate) fn is_disconnected(&self, peer: NodeId) -> bool {
        !self.lost.is_empty() && self.lost.get(&peer).is_some_and(|loss| loss.cause == LossCause::Connection)
    }
}
