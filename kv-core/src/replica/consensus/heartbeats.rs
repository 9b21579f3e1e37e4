//! Heartbeats of a replica in which nothing else happens, in a few words of memory.
//!
//! A node may have a thousand replicas, and each hears a tick twenty times a second and a heartbeat ten times. A
//! replica's memory is spread over dozens of places, and fetching those was nearly all of the cost. So a quiescent
//! replica leaves [`HeartbeatProxy`] in its place: its term, its commit index, its peers, and the tick at which something
//! is due at the earliest. They take the ticks, and the heartbeats of this term, and send what raft would have sent.
//! Anything else wakes the replica first: it is given the ticks and the heartbeats that it missed, and is then as if it
//! had taken each of them when it came.
//!
//! Invariant: there are no quiet groups. Each shard's leader sends each follower a heartbeat as often as ever, and each
//! heartbeat is answered. Heartbeats of several shards share messages between nodes. They come out of them one by one,
//! and each is judged, and taken or refused, by itself.
//!
//! This module makes no decisions. A follower is woken at the tick at which its election timeout passes, a leader at
//! the tick at which it checks whether it heard a majority; raft is told before which followers were heard.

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

/// Most other replicas of a group whose leader can be quiescent.
const OTHERS_MAX: usize = 4;

/// Takes ticks and heartbeats in place of a quiescent replica.
#[derive(Clone, Debug)]
pub(crate) struct HeartbeatProxy {
    leads: bool,
    own: ReplicaId,
    term: Term,
    commit: LogIndex,
    /// At a leader all others of the group, at a follower its leader.
    others: [Option<HeartbeatPeer>; OTHERS_MAX],
    /// Ticks that came and that the replica was not given.
    ticks: u64,
    /// Ticks since a follower heard its leader, or since a leader last checked whether it had heard a majority.
    elapsed_ticks: u64,
    /// The replica is woken when so many of those have passed.
    elapsed_ticks_max: u64,
    /// Ticks since a leader's last heartbeat.
    since_heartbeat_ticks: u64,
    heartbeat_ticks: u64,
    /// Heartbeats, or answers, that are to leave at the end of this turn.
    unsent: usize,
}

#[derive(Clone, Copy, Debug)]
struct HeartbeatPeer {
    replica: ReplicaId,
    node: NodeId,
    /// How many ticks the replica had missed when this one was last heard, and the commit index that it told; `None` if
    /// it has not been.
    last_contact: Option<(u64, LogIndex)>,
}

/// The work that a tick brings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TickWork {
    /// None.
    None,
    /// Heartbeats are to be sent at the end of the turn.
    SendHeartbeats,
    /// The replica must be woken, and take the tick itself.
    Wake,
}

impl HeartbeatProxy {
    pub(crate) fn tick(&mut self) -> TickWork {
        // Only raft may act on a timeout. This tick is not counted here, because the woken replica takes it.
        if self.elapsed_ticks + 1 >= self.elapsed_ticks_max {
            return TickWork::Wake;
        }
        self.ticks += 1;
        self.elapsed_ticks += 1;
        self.since_heartbeat_ticks += 1;

        // A follower sends nothing by itself. It only answers in `hear`.
        if !self.leads || self.since_heartbeat_ticks < self.heartbeat_ticks {
            return TickWork::None;
        }
        self.since_heartbeat_ticks = 0;
        self.unsent += 1;
        TickWork::SendHeartbeats
    }

    /// Takes a message from a node. False if it is no heartbeat, or another than is expected: the replica must be woken
    /// for it.
    pub(crate) fn receive(&mut self, from: NodeId, message: &RaftMessage) -> bool {
        let Some(heartbeat) = Heartbeat::of(message) else { return false };
        // A higher commit index or another term would change the replica, so raft must see such a heartbeat.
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

        // A leader notes the answer for `replay`: without it raft would find no majority, and step down. A follower
        // restarts its election timeout, and owes an answer.
        if self.leads {
            let commit = other.last_contact.map_or(LogIndex(0), |(_, commit)| commit).max(heartbeat.commit);
            other.last_contact = Some((self.ticks, commit));
        } else {
            self.elapsed_ticks = 0;
            self.unsent += 1;
        }
        true
    }

    /// Whether anything is to be sent at the end of the turn.
    pub(crate) fn has_unsent(&self) -> bool {
        self.unsent > 0
    }

    /// Sends the messages that raft would have had ready.
    pub(crate) fn send(&mut self, shard: ShardId, outputs: &mut Vec<Output>) {
        let Self { leads, own: from, term, commit, .. } = *self;
        for _ in 0..std::mem::take(&mut self.unsent) {
            for HeartbeatPeer { replica: to, node, .. } in self.others.iter().flatten() {
                let message = Heartbeat { is_response: !leads, to: *to, from, term, commit }.into();
                outputs.push(Output::Send { to: *node, message: PeerMessage::Raft { shard, message } });
            }
        }
    }

    /// Ticks that the replica missed.
    pub(crate) fn ticks(&self) -> u64 {
        self.ticks
    }

    fn heartbeat_from(&self, other: &HeartbeatPeer, commit: LogIndex) -> RaftMessage {
        Heartbeat { is_response: self.leads, to: self.own, from: other.replica, term: self.term, commit }.into()
    }

    /// Stands in for a replica that has nothing to handle but ticks and heartbeats; `None` for any other.
    pub(crate) fn for_quiescent(consensus: &Consensus, cx: &Context<'_>) -> Option<Self> {
        let raft = &consensus.raft.raft;
        // The stand-in can only count and repeat heartbeats. So nothing may be left to sync or to commit, and no
        // campaign or hand-over may be under way.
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

        // A leader must be woken for its check of the majority, and a follower for its election timeout.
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

    /// Gives raft the ticks and the heartbeats that were taken in its place.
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
            // The ticks have made only heartbeats. All but those of this turn have already been sent in raft's place.
            let unsent = self.unsent * self.others.iter().flatten().count();
            raft.msgs.drain(..raft.msgs.len().saturating_sub(unsent));

            // raft must learn which followers have answered, or its next check of the majority would depose this
            // leader.
            for other in self.others.iter().flatten() {
                if let Some((ticks, commit)) = other.last_contact {
                    consensus.followers.record_contact_at(other.replica, ticks);
                    let _ = consensus.raft.step(message_to_raft(&self.heartbeat_from(other, commit)));
                }
            }
            consensus.followers.advance_ticks(self.ticks);
        } else {
            // raft gets only the heartbeats whose answers have not left yet, so that it makes those answers. All others
            // have only restarted the election timeout, which is set directly.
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

/// Whether a leader has nothing to send but heartbeats, and need not hand over to the preferred leader, which does
/// not change.
fn leads_quiescent_followers(consensus: &Consensus, cx: &Context<'_>) -> bool {
    let raft = &consensus.raft.raft;
    // raft sends an append when a follower that lags answers a heartbeat, and the stand-in can't do that. So every
    // follower must have the whole log.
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
        // In the order in which raft has its messages ready.
        let ids = consensus.raft.raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != consensus.id.0);
        for (place, id) in ids.enumerate() {
            *others.get_mut(place)? = Some(other(id)?);
        }
    } else {
        others[0] = Some(other(consensus.raft.raft.leader_id)?);
    }
    Some(others)
}
