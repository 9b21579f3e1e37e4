//! Heartbeats of a replica in which nothing else happens, in a few words of memory.
//!
//! A node may have a thousand replicas, and each hears a tick twenty times a second and a heartbeat ten times. A
//! replica's memory is spread over dozens of places, and fetching those was nearly all of the cost. So a quiescent
//! replica leaves [`Heartbeats`] in its place: its term, its commit index, its peers, and the tick at which something
//! is due at the earliest. They take the ticks, and the heartbeats of this term, and send what raft would have sent.
//! Anything else wakes the replica first: it is given the ticks and the heartbeats that it missed, and is then as if it
//! had taken each of them when it came.
//!
//! Invariant: there are no quiet groups. Each shard's leader sends each follower a heartbeat as often as ever, and each
//! heartbeat is answered. Heartbeats of several shards share messages between nodes. They come out of them one by one,
//! and each is judged, and taken or refused, by itself.
//!
//! Nothing is decided here. A follower is woken at the tick at which its election timeout passes, a leader at the tick
//! at which it checks whether it heard a majority; raft is told before which followers were heard.

use raft::{ProgressState, StateRole, eraftpb::MessageType};

use super::{Consensus, convert::message_to_raft};
use crate::{
    model::types::{LogIndex, NodeId, ReplicaId, ShardId, Term},
    storage::disk::StateStore,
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
pub(crate) struct Heartbeats {
    leads: bool,
    own: ReplicaId,
    term: Term,
    commit: LogIndex,
    /// At a leader all others of the group, at a follower its leader.
    others: [Option<Other>; OTHERS_MAX],
    /// Ticks that came and that the replica was not given.
    ticks: u64,
    /// Ticks since a follower heard its leader, or since a leader last checked whether it had heard a majority.
    elapsed_ticks: u64,
    /// The replica is woken when so many of those have passed.
    elapsed_ticks_max: u64,
    /// Ticks since a leader's last heartbeat.
    silent_ticks: u64,
    heartbeat_ticks: u64,
    /// Heartbeats, or answers, that are to leave at the end of this turn.
    unsent: usize,
}

#[derive(Clone, Copy, Debug)]
struct Other {
    replica: ReplicaId,
    node: NodeId,
    /// How many ticks the replica had missed when this one was last heard, and the commit index that it told; `None` if
    /// it has not been.
    heard: Option<(u64, LogIndex)>,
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

impl Heartbeats {
    pub(crate) fn tick(&mut self) -> TickWork {
        if self.elapsed_ticks + 1 >= self.elapsed_ticks_max {
            return TickWork::Wake;
        }
        self.ticks += 1;
        self.elapsed_ticks += 1;
        self.silent_ticks += 1;
        if !self.leads || self.silent_ticks < self.heartbeat_ticks {
            return TickWork::None;
        }
        self.silent_ticks = 0;
        self.unsent += 1;
        TickWork::SendHeartbeats
    }

    /// Takes a message from a node. False if it is no heartbeat, or another than is expected: the replica must be woken
    /// for it.
    pub(crate) fn hear(&mut self, from: NodeId, message: &RaftMessage) -> bool {
        let Some(heartbeat) = Heartbeat::of(message) else { return false };
        let is_expected = heartbeat.is_answer == self.leads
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
        if self.leads {
            let commit = other.heard.map_or(LogIndex(0), |(_, commit)| commit).max(heartbeat.commit);
            other.heard = Some((self.ticks, commit));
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
            for Other { replica: to, node, .. } in self.others.iter().flatten() {
                let message = Heartbeat { is_answer: !leads, to: *to, from, term, commit }.into();
                outputs.push(Output::Send { to: *node, message: PeerMessage::Raft { shard, message } });
            }
        }
    }

    /// Ticks that the replica missed.
    pub(crate) fn ticks(&self) -> u64 {
        self.ticks
    }

    fn heard_from(&self, other: &Other, commit: LogIndex) -> RaftMessage {
        Heartbeat { is_answer: self.leads, to: self.own, from: other.replica, term: self.term, commit }.into()
    }
}

impl Consensus {
    /// Sends raft's messages if they are heartbeats or answers to them, and raft has nothing else ready. False if a
    /// Ready must be taken.
    ///
    /// Neither needs a Ready: at a leader whose term is synced a Ready's messages leave at once, at a follower the answer to a heartbeat may
    /// overtake what waits for the disk ([`super::ready`]), and neither brings a record.
    pub(crate) fn send_heartbeats<S: StateStore>(&mut self, cx: &mut Context<'_, S>) -> bool {
        let kind = match self.raft.raft.state {
            StateRole::Leader => MessageType::MsgHeartbeat,
            _ => MessageType::MsgHeartbeatResponse,
        };
        if !self.may_speak()
            || !self.has_told_role()
            || self.raft.raft.msgs.iter().any(|message| message.msg_type != kind)
        {
            return false;
        }
        let mut messages = std::mem::take(&mut self.raft.raft.msgs);
        if self.raft.has_ready() {
            self.raft.raft.msgs = messages;
            return false;
        }
        for message in messages.drain(..) {
            if let Some(message) = self.own_message(message)
                && let Some(to) = self.place_of(message.to, cx.map)
            {
                cx.send(to, PeerMessage::Raft { shard: self.shard, message });
            }
        }
        // Emptied, and still of the size that the next ones need.
        self.raft.raft.msgs = messages;
        true
    }

    /// Leaves heartbeats in place of the replica, if ticks and heartbeats would be all that it has to see to.
    pub(crate) fn quiesce<S: StateStore>(&self, cx: &Context<'_, S>) -> Option<Heartbeats> {
        let raft = &self.raft.raft;
        if !self.is_idle()
            || !self.flights.is_empty()
            || !self.leadership.is_quiescent()
            || !self.catch_up_is_quiescent()
            || !self.election.has_drawn(raft.state, raft.term)
            || raft.raft_log.last_index() != raft.raft_log.committed
        {
            return None;
        }
        let (leads, elapsed_ticks_max) = match raft.state {
            StateRole::Leader if self.leads_quiescent_followers(cx) => (true, raft.election_timeout() as u64),
            StateRole::Follower if raft.promotable() && self.followers.is_empty() => {
                (false, self.election.drawn_ticks())
            }
            _ => return None,
        };
        Some(Heartbeats {
            leads,
            own: self.id,
            term: self.term(),
            commit: self.commit(),
            others: self.heartbeat_peers(leads)?,
            ticks: 0,
            elapsed_ticks: raft.election_elapsed as u64,
            elapsed_ticks_max,
            silent_ticks: raft.heartbeat_elapsed() as u64,
            heartbeat_ticks: raft.heartbeat_timeout() as u64,
            unsent: 0,
        })
    }

    /// Whether a leader has nothing to send but heartbeats, and need not hand over to the preferred leader, which does
    /// not change.
    fn leads_quiescent_followers<S: StateStore>(&self, cx: &Context<'_, S>) -> bool {
        let raft = &self.raft.raft;
        let last = raft.raft_log.last_index();
        !self.is_handing_over()
            && !self.configuration.is_joint()
            && !cx.map.map().members.plans.contains_key(&self.shard)
            && self.preferred_leader(cx).is_none_or(|preferred| preferred == self.id)
            && raft.prs().iter().all(|(_, progress)| {
                progress.matched == last
                    && progress.state != ProgressState::Snapshot
                    && progress.pending_request_snapshot == 0
                    && !progress.ins.full()
            })
    }

    fn heartbeat_peers(&self, leads: bool) -> Option<[Option<Other>; OTHERS_MAX]> {
        let mut others = [None; OTHERS_MAX];
        let other = |replica: u64| {
            let replica = ReplicaId(replica);
            self.node_of(replica).map(|node| Other { replica, node, heard: None })
        };
        if leads {
            // In the order in which raft has its messages ready.
            let ids = self.raft.raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != self.id.0);
            for (place, id) in ids.enumerate() {
                *others.get_mut(place)? = Some(other(id)?);
            }
        } else {
            others[0] = Some(other(self.raft.raft.leader_id)?);
        }
        Some(others)
    }

    /// Gives raft the ticks and the heartbeats that were taken in its place.
    pub(crate) fn wake(&mut self, missed: &Heartbeats) {
        point!(QuiescentReplicaWoken);
        point!(WokenUnsent if missed.unsent > 0);
        let raft = &mut self.raft.raft;
        if missed.leads {
            for _ in 0..missed.ticks {
                raft.tick();
            }
            // All of raft's messages are heartbeats now, and all but those of this turn have been sent.
            let unsent = missed.unsent * missed.others.iter().flatten().count();
            raft.msgs.drain(..raft.msgs.len().saturating_sub(unsent));
            for other in missed.others.iter().flatten() {
                if let Some((ticks, commit)) = other.heard {
                    self.followers.note_heard_at(other.replica, ticks);
                    let _ = self.raft.step(message_to_raft(&missed.heard_from(other, commit)));
                }
            }
            self.followers.pass(missed.ticks);
        } else {
            for other in missed.others.iter().flatten() {
                for _ in 0..missed.unsent {
                    let _ = self.raft.step(message_to_raft(&missed.heard_from(other, missed.commit)));
                }
            }
            self.raft.raft.election_elapsed = usize::try_from(missed.elapsed_ticks).unwrap_or(usize::MAX / 2);
        }
        self.leadership.pass(missed.ticks, missed.leads);
    }
}
