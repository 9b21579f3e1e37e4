//! How raft's output reaches the disk and the network: what may leave before the sync, and what only after it.
//!
//! # Readies
//!
//! raft-rs does no IO. After ticks, messages and proposals it offers a *Ready*: entries to append, a new hard state
//! (term, vote, commit index), a snapshot to install, messages to send, and committed entries to apply. Raft is safe
//! only if a replica never tells another what a crash could make it forget. So the order of these effects matters.
//!
//! A turn can't wait for the disk, and all shards of a node share one sync. So a Ready is handled in two halves, which
//! are turns apart. In between it is a [`PendingReady`], and raft goes on: further Readies may follow before the first lands.
//!
//! ```text
//!  take_ready (turn n)                                          release (a later turn)
//!  -------------------                                          ----------------------
//!  a leader's messages ------------------------> network
//!  answers to heartbeats ----------------------> network
//!  committed entries --> handed_out --> machine
//!  snapshot, entries, hard state --> block b --> write, sync --> Input::Synced(b)
//!                                                                     |
//!  all other messages --> flights: [ b-1 ][ no block ][ b ] ----------+--> network
//!                                   oldest first                      +--> raft: "persisted"
//! ```
//!
//! # What waits for the sync
//!
//! - **A vote.** A voter that forgot it in a crash could vote again, and two replicas would lead in one term. A
//!   candidate's requests wait as well, since it has voted for itself.
//! - **An acknowledgement of entries.** The leader counts it towards a majority. If the follower then lost the entries,
//!   a later leader might lack a committed write.
//! - **The word to raft that entries are persisted.** A leader counts itself towards the majority only then. And raft
//!   hands out only entries that are committed *and* persisted here, so a state never gets ahead of its own log.
//!
//! # What does not wait
//!
//! - **A leader's messages** (Raft thesis 10.2.1). An append claims nothing about the leader's disk. If the leader
//!   crashes before its sync, the followers hold entries that it has lost, and Raft treats them like any uncommitted
//!   entries of an old term. So leader and followers sync at the same time, and a write costs one sync's latency
//!   instead of two.
//! - **The answer to a heartbeat**, and that to a round of reads ([`crate::turn::rounds`]). They grant nothing, and a
//!   slow disk must not look like a dead follower.
//! - **A new commit index.** A replica that forgets it learns it again. It starts no block, and goes with the next one.
//!   Only that of the end of a joint configuration starts one. Replicas that all forgot it would need a majority of the
//!   old voters again, and could never elect the leader that would tell them.
//!
//! One exception: a leader says nothing before its *term* is synced. Usually its vote was synced before it requested
//! others. But a single voter elects itself at once. It might forget that in a crash, lead again in the same term, and
//! give its learners other entries under the same index and term.
//!
//! # Flights land in order
//!
//! A Ready without records still queues behind those before it. Its acknowledgement of a resent append, for example,
//! may speak of entries that an earlier Ready is still writing. So the messages of Ready n leave, and raft hears that n
//! is persisted, only when the blocks of all Readies up to n are synced.
//!
//! # Snapshots
//!
//! raft sees a snapshot only after its files have arrived and were verified ([`Consensus::step_snapshot`]). If raft
//! accepts it, the next Ready brings it, and an *install* record goes into the block. Only once that record is synced
//! do the files replace the replica's own. So a crash leaves either the old log with the old files, or a log that tells
//! the next start to finish the switch.

use std::collections::VecDeque;

use raft::{
    Ready, StateRole,
    eraftpb::{EntryType, MessageType},
};

use super::{
    Consensus,
    convert::{entry_from_raft, hard_state_from_raft, message_from_raft, message_to_raft},
    members::change_of,
};
use crate::{
    model::{
        configuration::ConfigurationStep,
        level::Level,
        types::{BatchNumber, Digest, LogIndex, Term},
    },
    storage::log::record::{Boundary, Install, Record, StagingId},
    turn::{
        Context,
        message::{PeerMessage, RaftMessage, RaftMessageKind},
    },
};

/// A Ready on its way to the disk.
#[derive(Debug)]
struct PendingReady {
    /// raft's number of the Ready.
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

/// The Readies whose records are not known to be synced.
#[derive(Debug)]
pub(super) struct PendingReadies {
    /// Oldest first.
    queue: VecDeque<PendingReady>,
    /// The highest term that is known to be on the disk.
    synced_term: Term,
}

impl PendingReadies {
    pub(super) fn new(synced_term: Term) -> Self {
        Self { queue: VecDeque::new(), synced_term }
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
    }

    fn push(&mut self, pending: PendingReady) {
        if let Some(last) = self.queue.back() {
            assert_eq!(last.ready + 1, pending.ready, "every Ready becomes a flight");
            assert!(pending.batch.is_none() || last.batch <= pending.batch, "Readies reach the log in their order");
        }
        point!(ReadyWaitedForEarlier if pending.batch.is_none() && !self.queue.is_empty());
        self.queue.push_back(pending);
    }

    /// Takes the oldest flight, if it needs no block above `synced`.
    fn pop_synced(&mut self, synced: Option<BatchNumber>) -> Option<PendingReady> {
        // Votes and acknowledgements leave only after their block is synced. `None` sorts first.
        if self.queue.front()?.batch > synced {
            return None;
        }
        let pending = self.queue.pop_front()?;
        self.synced_term = self.synced_term.max(pending.term.unwrap_or_default());
        Some(pending)
    }
}

/// A snapshot whose files are staged and which raft was given.
#[derive(Debug)]
pub(super) struct SteppedSnapshot {
    install: Install,
    /// The level that a build needs to read the state in it.
    level: Level,
    /// A Ready has brought it: the block with the install is on its way to the disk.
    is_taken: bool,
}

/// A Ready whose records are synced, and all before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PersistedReady {
    /// It brought a snapshot: the staged files may take the place of the replica's own.
    pub(crate) is_install: bool,
}

impl Consensus {
    pub(crate) fn has_ready(&self) -> bool {
        !self.is_out_of_service && self.raft.has_ready()
    }

    /// Whether Readies wait for the log.
    pub(crate) fn waits_for_log(&self) -> bool {
        !self.pending_readies.queue.is_empty()
    }

    /// Whether the replica's term is on its disk, so that a leader may speak.
    pub(super) fn is_term_synced(&self) -> bool {
        self.pending_readies.synced_term >= self.term()
    }

    /// The first half of a Ready: sends what may leave at once, and puts its records into a block. Returns the snapshot
    /// that took the place of the log, if it brought one.
    ///
    /// Messages with snapshots for other replicas are added to `snapshots` instead of being sent: their files go first.
    pub(crate) fn take_ready(&mut self, cx: &mut Context<'_>, snapshots: &mut Vec<RaftMessage>) -> Option<Install> {
        let mut ready = self.raft.ready();
        let mut held = Vec::new();

        // Only a leader's Ready has messages of this kind. They leave before the block, so that all disks work at once.
        let is_term_synced = self.is_term_synced();
        for message in ready.take_messages() {
            let Some(message) = self.convert_message(message) else { continue };
            if is_term_synced {
                self.send(message, cx, snapshots);
            } else {
                point!(LeaderWaitedForItsTerm);
                held.push(message);
            }
        }

        // The flight remembers the term that these records write. When it lands, a leader of that term may speak.
        let (records, install) = self.records_of(&mut ready);
        let term = records.iter().rev().find_map(|record| match record {
            Record::HardState { hard_state, .. } => Some(hard_state.term),
            _ => None,
        });
        if let Some(snapshot) = self.snapshot.as_ref().filter(|_| install.is_some()) {
            // An older build must refuse this log, since it could not read the state that the install brings.
            cx.outbox.batcher.need_level(snapshot.level);
        }

        // raft must know a new configuration before it hears below that the entry is applied.
        self.apply_conf_changes(ready.committed_entries());
        let committed = ready.committed_entries().last().map(|entry| LogIndex(entry.index));
        if let Some(index) = committed {
            assert!(self.applicable_index < index, "each entry is handed out once");
            assert!(index <= self.commit().min(self.persisted()), "only committed and synced entries are handed out");
            self.applicable_index = index;
        }

        // A vote or an acknowledgement promises what is on the disk. The answer to a heartbeat promises nothing.
        let may_overtake = |message: &RaftMessage| message.kind == RaftMessageKind::HeartbeatResponse;
        for message in ready.take_persisted_messages() {
            match self.convert_message(message) {
                Some(message) if may_overtake(&message) => self.send(message, cx, snapshots),
                late => held.extend(late),
            }
        }

        // A Ready without records becomes a flight too, because its messages may depend on the blocks of earlier ones.
        let batch = if records.is_empty() { None } else { Some(cx.outbox.batcher.push(records)) };
        let snapshot = install.as_ref().map(|install| install.index);
        self.pending_readies.push(PendingReady { ready: ready.number(), batch, messages: held, snapshot, term });
        // raft now reads the entries from the log in memory, but does not count them as persisted.
        self.raft.advance_append_async(ready);
        // To raft, "applied" means handed out: the machine follows at its own pace.
        if let Some(index) = committed {
            self.raft.advance_apply_to(index.0);
        }
        install
    }

    /// Puts the Ready's entries into the log in memory, and gives the records for the log on disk. A hard state that
    /// needs no sync is kept for the next block.
    fn records_of(&mut self, ready: &mut Ready) -> (Vec<Record>, Option<Install>) {
        let shard = self.shard;
        let mut records = Vec::new();

        // The install is the first record, since it replaces the log and the Ready's entries go on from it.
        let install = (!ready.snapshot().is_empty()).then(|| self.install_of(ready));
        records.extend(install.clone().map(|install| Record::Install { shard, install }));

        if let Some(hard_state) = ready.hs() {
            let hard_state = hard_state_from_raft(hard_state);
            self.raft.mut_store().set_hard_state(hard_state);
            self.unwritten = Some(hard_state);
        }

        // raft asks for no sync if only the commit index has changed. But if all replicas forgot that a joint
        // configuration has ended, they would need a majority of the old voters again, and those may be gone.
        let must_sync = ready.must_sync() || (self.unwritten.is_some() && Self::leaves_joint(ready));
        let entries = ready.take_entries();
        assert!(
            entries.first().is_none_or(|first| first.index > self.applicable_index.0),
            "an entry that was handed out is never replaced"
        );
        records.extend(entries.iter().map(|entry| Record::Entry { shard, entry: entry_from_raft(entry) }));
        self.raft.mut_store().append(entries);

        if must_sync && let Some(hard_state) = self.unwritten.take() {
            // Behind the entries: a commit index must never be on disk before what it commits.
            assert!(hard_state.commit <= self.log().last(), "the log holds what its commit index commits");
            records.push(Record::HardState { shard, hard_state });
        }
        debug_assert_eq!(must_sync, !records.is_empty(), "a Ready starts a block only if it needs a sync");
        (records, install)
    }

    /// Whether a Ready hands out the end of a joint configuration.
    fn leaves_joint(ready: &Ready) -> bool {
        let changes = ready.committed_entries().iter().filter(|entry| entry.entry_type != EntryType::EntryNormal);
        changes
            .map(entry_from_raft)
            .filter_map(|entry| change_of(&entry.context, entry.kind))
            .any(|change| change.step == ConfigurationStep::Leave)
    }

    /// The snapshot that raft accepted takes the place of the log in memory.
    fn install_of(&mut self, ready: &Ready) -> Install {
        let snapshot = self.snapshot.as_mut().expect("raft takes only the snapshot that was stepped from staging");
        let index = LogIndex(ready.snapshot().get_metadata().index);
        assert_eq!(snapshot.install.index, index, "the snapshot taken is the one that was staged");
        debug_assert!(!snapshot.is_taken, "one Ready brings a snapshot");
        assert!(self.applicable_index <= index, "a snapshot takes back nothing that was handed out");
        snapshot.is_taken = true;
        let install = snapshot.install.clone();
        let store = self.raft.mut_store();
        point!(InstallOverConflict if store.last() >= index);
        point!(InstallOverUndecided if store.last() > store.commit());
        store.install(Boundary { index, term: install.term, configuration: install.configuration.clone() });
        self.configuration = install.configuration.clone();
        self.applicable_index = index;
        install
    }

    /// The second half of the oldest Ready, if its block is synced: its messages leave, and raft hears that it is
    /// persisted. `None` if it has to wait, or there is none.
    ///
    /// `synced` is the block that the log has just reported. With `None` only Readies without a block are released.
    pub(crate) fn release(
        &mut self,
        synced: Option<BatchNumber>,
        cx: &mut Context<'_>,
        snapshots: &mut Vec<RaftMessage>,
    ) -> Option<PersistedReady> {
        let pending = self.pending_readies.pop_synced(synced)?;
        for message in pending.messages {
            self.send(message, cx, snapshots);
        }
        // At a leader this may complete a majority. The next Ready then hands the entries out.
        self.raft.on_persist_ready(pending.ready);
        if let Some(index) = pending.snapshot {
            debug_assert!(self.awaits_install(), "a snapshot is remembered until its install is synced");
            // Not earlier: raft accepts no applied index above the persisted one.
            self.raft.advance_apply_to(index.0);
            self.snapshot = None;
        }
        Some(PersistedReady { is_install: pending.snapshot.is_some() })
    }

    /// Sends raft's messages if they are heartbeats or answers to them, and raft has nothing else ready. False if a
    /// Ready must be taken.
    ///
    /// This saves the cost of a Ready for the most frequent messages. Neither kind brings a record, and both may leave
    /// before a sync.
    pub(crate) fn send_heartbeats(&mut self, cx: &mut Context<'_>) -> bool {
        let kind = match self.raft.raft.state {
            StateRole::Leader => MessageType::MsgHeartbeat,
            _ => MessageType::MsgHeartbeatResponse,
        };

        // A leader whose term is not synced must hold its messages back, and a new role must be reported. Only the full
        // pass does either.
        if !self.is_term_synced()
            || !self.is_role_reported()
            || self.raft.raft.msgs.iter().any(|message| message.msg_type != kind)
        {
            return false;
        }

        // raft's messages alone make a Ready, so they are taken out to see whether raft has anything else.
        let mut messages = std::mem::take(&mut self.raft.raft.msgs);
        if self.raft.has_ready() {
            self.raft.raft.msgs = messages;
            return false;
        }

        for message in messages.drain(..) {
            if let Some(message) = self.convert_message(message)
                && let Some(to) = self.place_of(message.to, cx.map)
            {
                cx.send(to, PeerMessage::Raft { shard: self.shard, message });
            }
        }
        // raft gets the empty vector back, so that the next heartbeats need no allocation.
        self.raft.raft.msgs = messages;
        true
    }

    fn send(&mut self, mut message: RaftMessage, cx: &mut Context<'_>, snapshots: &mut Vec<RaftMessage>) {
        assert!(!self.is_out_of_service, "a replica that is out of service sends nothing");
        assert!(
            message.term <= self.pending_readies.synced_term
                || matches!(
                    message.kind,
                    RaftMessageKind::HeartbeatResponse
                        | RaftMessageKind::RequestPreVote
                        | RaftMessageKind::RequestPreVoteResponse
                ),
            "a term is synced before a replica votes, acknowledges or leads in it"
        );
        if message.kind == RaftMessageKind::Snapshot {
            // raft's message has only the snapshot's index and term. The node sends it with an offer of the files.
            snapshots.push(message);
        } else if let Some(to) = self.place_of(message.to, cx.map) {
            self.keep_append_order(&mut message, cx.steady);
            cx.send(to, PeerMessage::Raft { shard: self.shard, message });
        }
    }

    /// A message of raft's in our type. One with a snapshot carries the configuration at the newest checkpoint.
    pub(super) fn convert_message(&self, message: raft::eraftpb::Message) -> Option<RaftMessage> {
        message_from_raft(message, self.raft.store().checkpoint())
    }
}

/// Snapshots that this replica receives.
impl Consensus {
    /// Gives raft a snapshot whose files are staged here.
    ///
    /// `level` is that of the state in it.
    pub(crate) fn step_snapshot(&mut self, message: &RaftMessage, staging: StagingId, digest: Digest, level: Level) {
        assert!(!self.is_installing(), "a replica installs one snapshot at a time");
        let mark = message.snapshot.as_ref().expect("a snapshot's message has its mark");
        let install =
            Install { index: mark.index, term: mark.term, configuration: mark.configuration.clone(), staging, digest };
        self.snapshot = Some(SteppedSnapshot { install, level, is_taken: false });
        let _ = self.raft.step(message_to_raft(message));
    }

    /// Gives raft a snapshot of which the log holds everything. raft takes nothing from it, and tells the leader where
    /// this replica stands.
    pub(crate) fn answer_snapshot(&mut self, message: &RaftMessage) {
        let _ = self.raft.step(message_to_raft(message));
    }

    /// Whether raft was given a snapshot whose install is not synced yet.
    ///
    /// Invariant: the replica does not campaign meanwhile, since raft would look for entries that are gone.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Whether the block with an install is on its way to the disk.
    pub(crate) fn awaits_install(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_taken)
    }

    /// After all Readies of a turn: forgets the snapshot that raft was given if none of them brought it. True if there
    /// was one.
    pub(crate) fn forget_refused_snapshot(&mut self) -> bool {
        self.snapshot.take_if(|snapshot| !snapshot.is_taken).is_some()
    }
}
