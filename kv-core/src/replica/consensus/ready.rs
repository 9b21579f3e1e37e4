//! raft's Readies: which messages leave at once, which wait for a block, and in which order raft is told.
//!
//! Per replica, the persisted messages of Ready n leave, and raft hears that n is persisted, only when the blocks of
//! all Readies up to n are synced. A leader's messages leave before its own sync (Raft thesis 10.2.1).
//!
//! Invariant: a Ready that needs no sync starts no block. Its hard state goes with the next block, behind the entries
//! that it commits. Its messages wait only for the Readies before it.
//!
//! Invariant: a leader says nothing before its term is on its disk. Elsewhere its vote was synced before it asked for others.
//! A single voter elects itself and might forget it in a crash, lead again in the same term, and give the other replicas
//! other entries.
//!
//! Invariant: a vote, an acknowledgement or a reply to a sync write never leaves before the block that it depends on is
//! synced. Only MsgHeartbeatResponse may overtake, and the answer to a round of reads ([`crate::turn::rounds`]). They
//! grant nothing, and a slow disk must not look like a dead follower.

use raft::Ready;

use super::{
    Consensus,
    convert::{entry_from_raft, hard_state_from_raft, message_from_raft},
};
use crate::{
    model::types::{BatchNumber, LogIndex, Term},
    storage::{
        disk::StateStore,
        log::record::{Boundary, Install, Record},
    },
    turn::{
        Context,
        message::{PeerMessage, RaftMessage, RaftMessageKind},
    },
};

/// A Ready on its way to the disk.
#[derive(Debug)]
pub(super) struct Flight {
    ready: u64,
    /// The block that holds the last of its records; `None` if it has none.
    batch: Option<BatchNumber>,
    /// Messages that leave once it is synced.
    messages: Vec<RaftMessage>,
    /// The index of a snapshot that it brought.
    snapshot: Option<LogIndex>,
    /// The term of the hard state among its records.
    term: Option<Term>,
}

/// A Ready whose records are synced, and all before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Released {
    /// It brought a snapshot: the staged files may take the place of the replica's own.
    pub(crate) is_install: bool,
}

impl Consensus {
    pub(crate) fn has_ready(&self) -> bool {
        !self.is_out_of_service && self.raft.has_ready()
    }

    /// Whether Readies wait for the log.
    pub(crate) fn waits_for_log(&self) -> bool {
        !self.flights.is_empty()
    }

    /// Whether the replica's term is on its disk, so that a leader may speak.
    pub(super) fn may_speak(&self) -> bool {
        self.synced_term >= self.term()
    }

    /// Takes the next Ready and puts its records into a block. Gives the snapshot that took the place of the log, if it
    /// brought one. Messages with snapshots that other replicas need are added to `snapshots`: the node sends their
    /// files first.
    pub(crate) fn take_ready<S: StateStore>(
        &mut self,
        cx: &mut Context<'_, S>,
        snapshots: &mut Vec<RaftMessage>,
    ) -> Option<Install> {
        let mut ready = self.raft.ready();
        let mut messages = Vec::new();
        let may_speak = self.may_speak();
        for message in ready.take_messages() {
            let Some(message) = self.own_message(message) else { continue };
            if may_speak {
                self.send(message, cx, snapshots);
            } else {
                point!(LeaderWaitedForItsTerm);
                messages.push(message);
            }
        }
        let (records, install) = self.records_of(&mut ready);
        let term = records.iter().rev().find_map(|record| match record {
            Record::HardState { hard_state, .. } => Some(hard_state.term),
            _ => None,
        });
        if let Some(snapshot) = self.snapshot.as_ref().filter(|_| install.is_some()) {
            cx.outbox.batcher.need_level(snapshot.level);
        }
        // raft must know the new configuration before it hears below that the entry is applied.
        self.hand_out_changes(ready.committed_entries());
        let committed = ready.committed_entries().last().map(|entry| LogIndex(entry.index));
        self.handed_out = committed.unwrap_or(self.handed_out);
        // A vote or an acknowledgement promises what is on the disk. The answer to a heartbeat promises nothing.
        let may_overtake = |message: &RaftMessage| message.kind == RaftMessageKind::HeartbeatResponse;
        for message in ready.take_persisted_messages() {
            match self.own_message(message) {
                Some(message) if may_overtake(&message) => self.send(message, cx, snapshots),
                late => messages.extend(late),
            }
        }
        let batch = if records.is_empty() { None } else { Some(cx.outbox.batcher.push(records)) };
        point!(ReadyWaitedForEarlier if batch.is_none() && !self.flights.is_empty());
        let snapshot = install.as_ref().map(|install| install.index);
        self.flights.push_back(Flight { ready: ready.number(), batch, messages, snapshot, term });
        self.raft.advance_append_async(ready);
        // Not while a snapshot is on its way to the disk: raft may hear of it only once it is there.
        if let Some(index) = committed {
            self.raft.advance_apply_to(index.0);
        }
        install
    }

    /// Puts the Ready's entries into the log in memory, and gives the records for the log on disk. A hard state that
    /// needs no sync is kept for the next block.
    fn records_of(&mut self, ready: &mut Ready) -> (Vec<Record>, Option<Install>) {
        let shard = self.shard;
        let must_sync = ready.must_sync();
        let mut records = Vec::new();
        let install = (!ready.snapshot().is_empty()).then(|| self.install_of(ready));
        records.extend(install.clone().map(|install| Record::Install { shard, install }));
        if let Some(hard_state) = ready.hs() {
            let hard_state = hard_state_from_raft(hard_state);
            self.raft.mut_store().set_hard_state(hard_state);
            self.unwritten = Some(hard_state);
        }
        let entries = ready.take_entries();
        records.extend(entries.iter().map(|entry| Record::Entry { shard, entry: entry_from_raft(entry) }));
        self.raft.mut_store().append(entries);
        if must_sync && let Some(hard_state) = self.unwritten.take() {
            // Behind the entries: a commit index must never be on disk before what it commits.
            records.push(Record::HardState { shard, hard_state });
        }
        (records, install)
    }

    /// The snapshot that raft accepted takes the place of the log in memory.
    fn install_of(&mut self, ready: &Ready) -> Install {
        let snapshot = self.snapshot.as_mut().expect("raft takes only the snapshot that was stepped from staging");
        let index = LogIndex(ready.snapshot().get_metadata().index);
        assert_eq!(snapshot.install.index, index, "the snapshot taken is the one that was staged");
        snapshot.is_taken = true;
        let install = snapshot.install.clone();
        let store = self.raft.mut_store();
        point!(InstallOverConflict if store.last() >= index);
        point!(InstallOverUndecided if store.last() > store.commit());
        store.install(Boundary { index, term: install.term, configuration: install.configuration.clone() });
        self.configuration = install.configuration.clone();
        self.handed_out = index;
        install
    }

    /// Lets go of the oldest Ready if its block is synced: its messages leave, and raft is told. `None` if it has to
    /// wait, or there is none.
    pub(crate) fn release<S: StateStore>(
        &mut self,
        synced: Option<BatchNumber>,
        cx: &mut Context<'_, S>,
        snapshots: &mut Vec<RaftMessage>,
    ) -> Option<Released> {
        // Votes and acknowledgements leave only after their block is synced. `None` sorts first.
        if self.flights.front()?.batch > synced {
            return None;
        }
        let flight = self.flights.pop_front()?;
        self.synced_term = self.synced_term.max(flight.term.unwrap_or_default());
        for message in flight.messages {
            self.send(message, cx, snapshots);
        }
        self.raft.on_persist_ready(flight.ready);
        if let Some(index) = flight.snapshot {
            self.raft.advance_apply_to(index.0);
            self.snapshot = None;
        }
        Some(Released { is_install: flight.snapshot.is_some() })
    }

    fn send<S: StateStore>(&self, message: RaftMessage, cx: &mut Context<'_, S>, snapshots: &mut Vec<RaftMessage>) {
        if message.kind == RaftMessageKind::Snapshot {
            snapshots.push(message);
        } else if let Some(to) = self.place_of(message.to, cx.map) {
            cx.send(to, PeerMessage::Raft { shard: self.shard, message });
        }
    }

    /// A message of raft's in our type. One with a snapshot carries the configuration at the newest checkpoint.
    pub(super) fn own_message(&self, message: raft::eraftpb::Message) -> Option<RaftMessage> {
        message_from_raft(message, self.raft.store().checkpoint())
    }
}
