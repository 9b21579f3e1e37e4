//! Handles heartbeats for an otherwise idle replica, using only a few words of memory.
//!
//! A node may have a thousand replicas, each getting twenty ticks and ten heartbeats per second. A replica's state is
//! spread over dozens of memory locations, and loading them would account for nearly all of the cost. A quiescent
//! replica is therefore represented by a [`HeartbeatProxy`], which holds its term, commit index, peers and the earliest
//! tick at which something is due. The proxy absorbs ticks and heartbeats of the current term, and sends the messages
//! that Raft would have sent. Anything else wakes the replica first. The missed ticks and heartbeats are then replayed,
//! leaving the replica in the same state as if it had handled each of them on arrival.
//!
//! Invariant: quiescence never suppresses heartbeats. Each shard's leader sends them to each follower at the usual
//! rate, and each one gets a response. Heartbeats of several shards are batched into shared messages between nodes, but
//! each is validated and accepted or rejected individually.
//!
//! This module makes no decisions. A follower is woken on the tick at which its election timeout expires. A leader is
//! woken on the tick of its quorum check, and Raft is first notified of the followers that responded.

use raft::{ProgressState, StateRole};

use super::{Consensus, convert::message_to_raft};
use crate::{
    model::types::{LogIndex, NodeId, ReplicaId, ShardId, Term},
    turn::{
        Context,
        io::Output,
        message::{Heartbeat, PeerMessage, RaftMessage},
    },
};

/// Maximum number of other replicas that a Raft group can have for its leader to become quiescent.
const OTHERS_MAX: usize = 4;

/// A small stand-in that handles ticks and heartbeats for a quiescent (idle) replica. It avoids having to access the
/// replica's much larger state on every tick.
#[derive(Clone, Debug)]
pub(crate) struct HeartbeatProxy {
    leads: bool,
    own: ReplicaId,
    term: Term,
    commit: LogIndex,
    /// The heartbeat peers: all other replicas of the group for a leader, or just the leader for a follower.
    others: [Option<HeartbeatPeer>; OTHERS_MAX],
    /// Number of ticks that the replica has missed while quiescent.
    ticks: u64,
    /// Number of ticks since a follower's last heartbeat from its leader, or since a leader's last quorum check.
    elapsed_ticks: u64,
    /// The value of `elapsed_ticks` at which the quiescent replica must be woken, for its election timeout or its
    /// quorum check.
    elapsed_ticks_max: u64,
    /// Number of ticks since the leader last sent heartbeats.
    since_heartbeat_ticks: u64,
    heartbeat_ticks: u64,
    /// Number of heartbeats or heartbeat responses to send to each peer at the end of this event loop turn.
    unsent: usize,
}

#[derive(Clone, Copy, Debug)]
struct HeartbeatPeer {
    replica: ReplicaId,
    node: NodeId,
    /// The time of this follower's last response, and the highest commit index that it reported. The time is in ticks
    /// since the leader became quiescent (idle). `None` if the follower hasn't responded since then.
    last_contact: Option<(u64, LogIndex)>,
}

/// The action that a quiescent replica needs in response to a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TickWork {
    /// The tick needs no action.
    None,
    /// Heartbeats must be sent at the end of the event loop turn.
    SendHeartbeats,
    /// The replica must be woken to handle the tick itself.
    Wake,
}

impl HeartbeatProxy {
    pub(crate) fn tick(&mut self) -> TickWork {
        // Only Raft may act on a timeout. Don't count this tick here, because the woken replica will handle it.
        if self.elapsed_ticks + 1 >= self.elapsed_ticks_max {
            return TickWork::Wake;
        }
        self.ticks += 1;
        self.elapsed_ticks += 1;
        self.since_heartbeat_ticks += 1;

        // A follower never sends anything on a tick. It only responds to heartbeats, in `receive`.
        if !self.leads || self.since_heartbeat_ticks < self.heartbeat_ticks {
            return TickWork::None;
        }
        self.since_heartbeat_ticks = 0;
        self.unsent += 1;
        TickWork::SendHeartbeats
    }

    /// Handles a heartbeat or heartbeat response from node `from`. Returns `false` if the message is anything other
    /// than an expected heartbeat, in which case the replica must be woken to handle it.
    pub(crate) fn receive(&mut self, from: NodeId, message: &RaftMessage) -> bool {
        let Some(heartbeat) = Heartbeat::of(message) else { return false };
        // A higher commit index or a different term would change the replica's state, so Raft must handle such a
        // heartbeat.
        let is_expected = heartbeat.is_response == self.leads
            && heartbeat.to == self.own
            && heartbeat.term == self.term
            && heartbeat.commit <= self.commit;
        let mut others = self.others.iter_mut().flatten();
        let Some(other) = others.find(|other| other.replica == heartbeat.from && other.node == from) else {
            return false;
        };
        if !is_expected {
            return false;
        }

        // A leader records the response for `replay`, without which Raft's quorum check would fail and the leader would
        // step down. A follower resets its election timer and queues a response.
        if self.leads {
            let commit = other.last_contact.map_or(LogIndex(0), |(_, commit)| commit).max(heartbeat.commit);
            other.last_contact = Some((self.ticks, commit));
        } else {
            self.elapsed_ticks = 0;
            self.unsent += 1;
        }
        true
    }

    /// Returns whether any heartbeats or responses are waiting to be sent at the end of the event loop turn.
    pub(crate) fn has_unsent(&self) -> bool {
        self.unsent > 0
    }

    /// Sends the heartbeats or heartbeat responses that Raft would have produced if the replica weren't quiescent.
    pub(crate) fn send(&mut self, shard: ShardId, outputs: &mut Vec<Output>) {
        let Self { leads, own: from, term, commit, .. } = *self;
        for _ in 0..std::mem::take(&mut self.unsent) {
            for HeartbeatPeer { replica: to, node, .. } in self.others.iter().flatten() {
                let message = Heartbeat { is_response: !leads, to: *to, from, term, commit }.into();
                outputs.push(Output::Send { to: *node, message: PeerMessage::Raft { shard, message } });
            }
        }
    }

    /// Returns the number of ticks that the replica has missed while quiescent.
    pub(crate) fn ticks(&self) -> u64 {
        self.ticks
    }

    fn heartbeat_from(&self, other: &HeartbeatPeer, commit: LogIndex) -> RaftMessage {
        Heartbeat { is_response: self.leads, to: self.own, from: other.replica, term: self.term, commit }.into()
    }

    /// Creates a proxy for a replica that has nothing to handle except ticks and heartbeats. Returns `None` if the
    /// replica has other work.
    pub(crate) fn for_quiescent(consensus: &Consensus, cx: &Context<'_>) -> Option<Self> {
        let raft = &consensus.raft.raft;
        // The proxy can only count ticks and repeat heartbeats. There must be nothing left to sync or commit, and no
        // campaign or leadership transfer in progress.
        if !consensus.is_idle()
            || consensus.waits_for_log()
            || !consensus.campaigns.is_quiescent()
            || !consensus.transfers.is_quiescent()
            || !consensus.catch_up.is_quiescent(consensus.commit())
            || !consensus.election.has_timeout_for(raft.state, raft.term)
            || raft.raft_log.last_index() != raft.raft_log.committed
        {
            return None;
        }
        debug_assert!(
            consensus.is_term_synced(),
            "with no Ready left, the term is synced: heartbeats may leave at once"
        );

        // A leader must be woken for its quorum check, and a follower for its election timeout.
        let (leads, elapsed_ticks_max) = match raft.state {
            StateRole::Leader if leads_quiescent_followers(consensus, cx) => (true, raft.election_timeout() as u64),
            StateRole::Follower if raft.promotable() && consensus.followers.is_empty() => {
                (false, consensus.election.randomized_ticks())
            }
            _ => return None,
        };

        Some(Self {
            leads,
            own: consensus.id,
            term: consensus.term(),
            commit: consensus.commit(),
            others: heartbeat_peers(consensus, leads)?,
            ticks: 0,
            elapsed_ticks: raft.election_elapsed as u64,
            elapsed_ticks_max,
            since_heartbeat_ticks: raft.heartbeat_elapsed() as u64,
            heartbeat_ticks: raft.heartbeat_timeout() as u64,
            unsent: 0,
        })
    }

    /// Replays into Raft the ticks and heartbeats that the proxy handled while the replica was quiescent.
    pub(crate) fn replay(&self, consensus: &mut Consensus) {
        debug_assert_eq!(
            (consensus.leads(), consensus.term(), consensus.commit()),
            (self.leads, self.term, self.commit),
            "a quiescent replica is woken before anything changes it"
        );
        point!(QuiescentReplicaWoken);
        point!(WokenUnsent if self.unsent > 0);

        let raft = &mut consensus.raft.raft;
        if self.leads {
            for _ in 0..self.ticks {
                raft.tick();
            }
            // These ticks only produced heartbeats. The proxy already sent all of them except those of the current
            // turn.
            let unsent = self.unsent * self.others.iter().flatten().count();
            raft.msgs.drain(..raft.msgs.len().saturating_sub(unsent));

            // Raft must be notified of the followers that responded, or its next quorum check would make this leader
            // step down.
            for other in self.others.iter().flatten() {
                if let Some((ticks, commit)) = other.last_contact {
                    consensus.followers.record_contact_at(other.replica, ticks);
                    let _ = consensus.raft.step(message_to_raft(&self.heartbeat_from(other, commit)));
                }
            }
            consensus.followers.advance_ticks(self.ticks);
        } else {
            // Only replay the heartbeats whose responses haven't been sent yet, so that Raft produces those responses.
            // The others only reset the election timer, which is set directly.
            for other in self.others.iter().flatten() {
                for _ in 0..self.unsent {
                    let _ = consensus.raft.step(message_to_raft(&self.heartbeat_from(other, self.commit)));
                }
            }
            consensus.raft.raft.election_elapsed = usize::try_from(self.elapsed_ticks).unwrap_or(usize::MAX / 2);
        }

        consensus.transfers.advance_ticks(self.ticks, self.leads);
        debug_assert_eq!(
            (consensus.leads(), consensus.term()),
            (self.leads, self.term),
            "a replica is woken before a timeout passes"
        );
    }
}

/// Returns whether a leader can become quiescent, because it has nothing to send except heartbeats and no reason to
/// transfer leadership. This stays valid because the preferred leader doesn't change while the replica is quiescent.
fn leads_quiescent_followers(consensus: &Consensus, cx: &Context<'_>) -> bool {
    let raft = &consensus.raft.raft;
    // Raft sends an append when a lagging follower responds to a heartbeat, which the proxy can't do. Every follower
    // must therefore have the entire log.
    let last = raft.raft_log.last_index();
    !consensus.is_transferring_leadership()
        && !consensus.configuration.is_joint()
        && !cx.map.map().members.plans.contains_key(&consensus.shard)
        && consensus.preferred_leader(cx).is_none_or(|preferred| preferred == consensus.id)
        && raft.prs().iter().all(|(_, progress)| {
            progress.matched == last
                && progress.state != ProgressState::Snapshot
                && progress.pending_request_snapshot == 0
                && !progress.ins.full()
        })
}

fn heartbeat_peers(consensus: &Consensus, leads: bool) -> Option<[Option<HeartbeatPeer>; OTHERS_MAX]> {
    let mut others = [None; OTHERS_MAX];
    let other = |replica: u64| {
        let replica = ReplicaId(replica);
        consensus.node_of(replica).map(|node| HeartbeatPeer { replica, node, last_contact: None })
    };
    if leads {
        // Keep the order in which Raft produces its messages.
        let ids = consensus.raft.raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != consensus.id.0);
        for (place, id) in ids.enumerate() {
            *others.get_mut(place)? = Some(other(id)?);
        }
    } else {
        others[0] = Some(other(consensus.raft.raft.leader_id)?);
    }
    Some(others)
}
