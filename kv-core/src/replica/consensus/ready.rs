//! Writes Raft's output to the disk and the network, and determines which messages may be sent before the fsync and
//! which only after it.
//!
//! # Readies
//!
//! raft-rs does no IO. After ticks, messages and proposals, it produces a *Ready*: entries to append, a new hard state
//! (term, vote and commit index), a snapshot to install, messages to send, and committed entries to apply. Raft is only
//! safe if a replica never reports something to another replica that it could lose in a crash, so the order of these
//! effects matters.
//!
//! An event loop turn can't block on the disk, and all shards of a node share one fsync. Each Ready is therefore
//! handled in two phases, in different turns. In between, it is stored as a [`PendingReady`] while Raft keeps running,
//! so more Readies may follow before the first is synced.
//!
//! ```text
//!  take_ready (turn n)                                          release (a later turn)
//!  -------------------                                          ----------------------
//!  a leader's messages ------------------------> network
//!  heartbeat responses ------------------------> network
//!  committed entries --> applicable_index --> state machine
//!  snapshot, entries, hard state --> block b --> write, sync --> Input::Synced(b)
//!                                                                     |
//!  all other messages --> pending: [ b-1 ][ no block ][ b ] ----------+--> network
//!                                   oldest first                      +--> raft: "persisted"
//! ```
//!
//! # What waits for the fsync
//!
//! - **Votes.** A voter that lost its vote in a crash could vote again, and two replicas could become leader in the
//!   same term. A candidate's vote requests also wait, since it voted for itself.
//! - **Acknowledgements of entries.** The leader counts them towards a quorum. If the follower then lost the entries, a
//!   later leader could be missing a committed write.
//! - **Notifying Raft that entries are persisted.** Only then does a leader count itself towards the quorum. Raft also
//!   only returns entries that are both committed *and* persisted locally, so the state never gets ahead of its own
//!   log.
//!
//! # What doesn't wait
//!
//! - **A leader's messages** (Raft thesis, section 10.2.1). An append makes no claim about the leader's disk. If the
//!   leader crashes before its fsync, the followers have entries that it lost, and Raft treats those like any other
//!   uncommitted entries from an old term. The leader and its followers therefore sync in parallel, and a write costs
//!   the latency of one fsync instead of two.
//! - **Heartbeat responses** and responses to ReadIndex rounds ([`crate::turn::rounds`]). They promise nothing about
//!   the disk, and a slow disk must not look like a dead follower.
//! - **A new commit index.** A replica that loses it simply learns it again, so it is written with the next WAL block
//!   instead of starting one. The exception is the commit of the entry that leaves a joint configuration. If all
//!   replicas lost that, they would need a quorum of the old voters again, and might never elect a leader that could
//!   correct them.
//!
//! There is one exception: a leader sends nothing until its *term* is synced. Normally its own vote is synced before it
//! requests other votes. A sole voter, however, elects itself immediately. It could lose that election in a crash,
//! become leader again in the same term, and send its learners different entries with the same index and term.
//!
//! # Readies complete in order
//!
//! A Ready without WAL records still queues behind earlier Readies. For example, its acknowledgement of a resent append
//! may cover entries that an earlier Ready is still writing. The messages of Ready n are therefore only sent, and Raft
//! is only notified that n is persisted, once the blocks of all Readies up to n are synced.
//!
//! # Snapshots
//!
//! A snapshot is only passed to Raft after its files have been received and verified ([`Consensus::step_snapshot`]). If
//! Raft accepts it, the next Ready contains it, and an *install* record is added to the WAL block. The received files
//! only replace the replica's own once that record is synced. A crash therefore leaves either the old log with the old
//! files, or a log that makes the next startup finish the switch.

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

/// A raft-rs `Ready` that is waiting for its WAL records, or those of earlier Readies, to be synced.
#[derive(Debug)]
struct PendingReady {
    /// The sequence number that raft-rs assigned to the `Ready`.
    ready: u64,
    /// The WAL block that contains the last of the `Ready`'s records, or `None` if it has no records.
    batch: Option<BatchNumber>,
    /// Messages to send once the `Ready` is synced.
    messages: Vec<RaftMessage>,
    /// The log index of the snapshot in the `Ready`, if it has one.
    snapshot: Option<LogIndex>,
    /// The term in the `Ready`'s hard state, or `None` if the `Ready` writes no hard state to the WAL.
    term: Option<Term>,
}

/// The queue of raft-rs Readies whose WAL records aren't known to be synced yet.
#[derive(Debug)]
pub(super) struct PendingReadies {
    /// The pending Readies, oldest first.
    queue: VecDeque<PendingReady>,
    /// The highest term that is known to be synced to disk.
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

    /// Removes and returns the oldest pending `Ready`, unless it is waiting for a WAL block later than `synced`.
    fn pop_synced(&mut self, synced: Option<BatchNumber>) -> Option<PendingReady> {
        // Votes and acknowledgements may only be sent after their block is synced. `None` sorts before any block.
        if self.queue.front()?.batch > synced {
            return None;
        }
        let pending = self.queue.pop_front()?;
        self.synced_term = self.synced_term.max(pending.term.unwrap_or_default());
        Some(pending)
    }
}

/// A received snapshot whose files are staged and which has been passed to Raft.
#[derive(Debug)]
pub(super) struct SteppedSnapshot {
    install: Install,
    /// The feature level that a build must support to read the snapshot's state.
    level: Level,
    /// Whether Raft accepted the snapshot and returned it in a `Ready`. If so, the WAL record of the snapshot's
    /// installation is being written.
    is_taken: bool,
}

/// Describes a `Ready` whose WAL records are synced, along with those of all earlier Readies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PersistedReady {
    /// Whether the `Ready` contained a snapshot, in which case the staged files may now replace the replica's own.
    pub(crate) is_install: bool,
}

impl Consensus {
    pub(crate) fn has_ready(&self) -> bool {
        !self.is_out_of_service && self.raft.has_ready()
    }

    /// Returns whether any Readies are waiting for the WAL to be synced.
    pub(crate) fn waits_for_log(&self) -> bool {
        !self.pending_readies.queue.is_empty()
    }

    /// Returns whether the replica's current term is synced to disk, which a leader needs before it sends messages.
    pub(super) fn is_term_synced(&self) -> bool {
        self.pending_readies.synced_term >= self.term()
    }

    /// Runs the first phase of a `Ready`: sends the messages that needn't wait for an fsync, and adds its records to a
    /// WAL block. Returns the snapshot that replaced the Raft log, if the `Ready` contained one.
    ///
    /// Snapshot messages for other replicas are appended to `snapshots` instead of being sent, because their files must
    /// be transferred first.
    pub(crate) fn take_ready(&mut self, cx: &mut Context<'_>, snapshots: &mut Vec<RaftMessage>) -> Option<Install> {
        let mut ready = self.raft.ready();
        let mut held = Vec::new();

        // Only a leader's `Ready` has such messages. They are sent before the block is written, so that all replicas
        // sync in parallel.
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

        // Remember the term that these records write. Once they are synced, a leader of that term may send messages.
        let (records, install) = self.records_of(&mut ready);
        let term = records.iter().rev().find_map(|record| match record {
            Record::HardState { hard_state, .. } => Some(hard_state.term),
            _ => None,
        });
        if let Some(snapshot) = self.snapshot.as_ref().filter(|_| install.is_some()) {
            // An older build must refuse to open this WAL, because it couldn't read the installed state.
            cx.outbox.batcher.need_level(snapshot.level);
        }

        // Raft must get a new configuration before it is notified below that the entry was applied.
        self.apply_conf_changes(ready.committed_entries());
        let committed = ready.committed_entries().last().map(|entry| LogIndex(entry.index));
        if let Some(index) = committed {
            assert!(self.applicable_index < index, "each entry is handed out once");
            assert!(index <= self.commit().min(self.persisted()), "only committed and synced entries are handed out");
            self.applicable_index = index;
        }

        // A vote or an acknowledgement makes a promise about what is on disk. A heartbeat response doesn't.
        let may_overtake = |message: &RaftMessage| message.kind == RaftMessageKind::HeartbeatResponse;
        for message in ready.take_persisted_messages() {
            match self.convert_message(message) {
                Some(message) if may_overtake(&message) => self.send(message, cx, snapshots),
                late => held.extend(late),
            }
        }

        // Queue a `Ready` even if it has no records, because its messages may depend on the blocks of earlier Readies.
        let batch = if records.is_empty() { None } else { Some(cx.outbox.batcher.push(records)) };
        let snapshot = install.as_ref().map(|install| install.index);
        self.pending_readies.push(PendingReady { ready: ready.number(), batch, messages: held, snapshot, term });
        // From here on, Raft reads the entries from the in-memory log, but doesn't consider them persisted.
        self.raft.advance_append_async(ready);
        // Entries are reported to Raft as applied as soon as they are applicable. The state machine follows at its own
        // pace.
        if let Some(index) = committed {
            self.raft.advance_apply_to(index.0);
        }
        install
    }

    /// Appends the `Ready`'s entries to the in-memory Raft log, and returns the WAL records to write and any snapshot
    /// to install. A hard state that needs no fsync is deferred to the next WAL block.
    fn records_of(&mut self, ready: &mut Ready) -> (Vec<Record>, Option<Install>) {
        let shard = self.shard;
        let mut records = Vec::new();

        // The install record goes first, because it replaces the log and the `Ready`'s entries follow on from it.
        let install = (!ready.snapshot().is_empty()).then(|| self.install_of(ready));
        records.extend(install.clone().map(|install| Record::Install { shard, install }));

        if let Some(hard_state) = ready.hs() {
            let hard_state = hard_state_from_raft(hard_state);
            self.raft.mut_store().set_hard_state(hard_state);
            self.unwritten = Some(hard_state);
        }

        // Raft doesn't require an fsync if only the commit index changed. However, if all replicas lost the fact that a
        // joint configuration ended, they would need a quorum of the old voters again, and those may be gone.
        let must_sync = ready.must_sync() || (self.unwritten.is_some() && Self::leaves_joint(ready));
        let entries = ready.take_entries();
        assert!(
            entries.first().is_none_or(|first| first.index > self.applicable_index.0),
            "an entry that was handed out is never replaced"
        );
        records.extend(entries.iter().map(|entry| Record::Entry { shard, entry: entry_from_raft(entry) }));
        self.raft.mut_store().append(entries);

        if must_sync && let Some(hard_state) = self.unwritten.take() {
            // Write the hard state after the entries, so that a commit index never reaches the disk before the entries
            // it covers.
            assert!(hard_state.commit <= self.log().last(), "the log holds what its commit index commits");
            records.push(Record::HardState { shard, hard_state });
        }
        debug_assert_eq!(must_sync, !records.is_empty(), "a Ready starts a block only if it needs a sync");
        (records, install)
    }

    /// Returns whether the `Ready`'s committed entries include one that leaves a joint configuration.
    fn leaves_joint(ready: &Ready) -> bool {
        let changes = ready.committed_entries().iter().filter(|entry| entry.entry_type != EntryType::EntryNormal);
        changes
            .map(entry_from_raft)
            .filter_map(|entry| change_of(&entry.context, entry.kind))
            .any(|change| change.step == ConfigurationStep::Leave)
    }

    /// Replaces the in-memory Raft log with the snapshot that Raft accepted. Returns the record with which the WAL logs
    /// the snapshot's installation.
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

    /// Completes the oldest pending `Ready` if its WAL records are synced: sends the messages that were waiting for the
    /// fsync, and notifies Raft that the `Ready` is persisted. Returns `None` if no `Ready` can be completed yet.
    ///
    /// `synced` is the WAL block that was just synced. If it is `None`, only Readies that wrote nothing to the WAL are
    /// completed.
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
        // On a leader this may complete a quorum, in which case the next `Ready` returns the newly committed entries.
        self.raft.on_persist_ready(pending.ready);
        if let Some(index) = pending.snapshot {
            debug_assert!(self.awaits_install(), "a snapshot is remembered until its install is synced");
            // This can't be done earlier, because Raft rejects an applied index above the persisted index.
            self.raft.advance_apply_to(index.0);
            self.snapshot = None;
        }
        Some(PersistedReady { is_install: pending.snapshot.is_some() })
    }

    /// Sends Raft's pending messages directly if they are all heartbeats or heartbeat responses, and Raft has no other
    /// output. Returns `false` if a full `Ready` must be processed instead.
    ///
    /// This fast path avoids the cost of a `Ready` for the most frequent messages. Neither kind needs a WAL record, and
    /// both may be sent before an fsync.
    pub(crate) fn send_heartbeats(&mut self, cx: &mut Context<'_>) -> bool {
        let kind = match self.raft.raft.state {
            StateRole::Leader => MessageType::MsgHeartbeat,
            _ => MessageType::MsgHeartbeatResponse,
        };

        // A leader whose term isn't synced must hold back its messages, and a role change must be reported. Only the
        // full processing pass handles those cases.
        if !self.is_term_synced()
            || !self.is_role_reported()
            || self.raft.raft.msgs.iter().any(|message| message.msg_type != kind)
        {
            return false;
        }

        // Pending messages alone make `has_ready` true, so take them out to check whether Raft has any other output.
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
        // Give the empty vector back to Raft, so that the next heartbeats don't need an allocation.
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
            // Raft's message only has the snapshot's index and term. The node sends it together with an offer of the
            // files.
            snapshots.push(message);
        } else if let Some(to) = self.place_of(message.to, cx.map) {
            self.keep_append_order(&mut message, cx.steady);
            cx.send(to, PeerMessage::Raft { shard: self.shard, message });
        }
    }

    /// Converts an outgoing raft-rs message to a `RaftMessage`. A snapshot message gets the group configuration of the
    /// newest confirmed checkpoint.
    pub(super) fn convert_message(&self, message: raft::eraftpb::Message) -> Option<RaftMessage> {
        message_from_raft(message, self.raft.store().checkpoint())
    }
}

/// Receiving Raft snapshots.
impl Consensus {
    /// Passes a snapshot to Raft once its files are staged locally.
    ///
    /// `level` is the feature level of the snapshot's state.
    pub(crate) fn step_snapshot(&mut self, message: &RaftMessage, staging: StagingId, digest: Digest, level: Level) {
        assert!(!self.is_installing(), "a replica installs one snapshot at a time");
        let mark = message.snapshot.as_ref().expect("a snapshot's message has its mark");
        let install =
            Install { index: mark.index, term: mark.term, configuration: mark.configuration.clone(), staging, digest };
        self.snapshot = Some(SteppedSnapshot { install, level, is_taken: false });
        let _ = self.raft.step(message_to_raft(message));
    }

    /// Passes a snapshot message to Raft when the local log already covers the snapshot. Raft doesn't install it, and
    /// just replies to the leader with this replica's log position.
    pub(crate) fn answer_snapshot(&mut self, message: &RaftMessage) {
        let _ = self.raft.step(message_to_raft(message));
    }

    /// Returns whether Raft was given a snapshot whose installation isn't durably recorded in the WAL yet.
    ///
    /// Invariant: the replica doesn't campaign during that time, because Raft would try to read entries that no longer
    /// exist.
    pub(crate) fn is_installing(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Returns whether a snapshot's install record has been added to a WAL block and is waiting to be synced.
    pub(crate) fn awaits_install(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_taken)
    }

    /// Discards the pending snapshot if Raft rejected it, and returns whether it was discarded. A snapshot counts as
    /// rejected if no `Ready` contained it, so call this only after handling every `Ready` of the event loop turn.
    pub(crate) fn discard_rejected_snapshot(&mut self) -> bool {
        self.snapshot.take_if(|snapshot| !snapshot.is_taken).is_some()
    }
}
