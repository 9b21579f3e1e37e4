//! Tracks writes from the time they are queued until their Raft entry is applied.
//!
//! All commands from one event loop turn are proposed together, in entries of at most 1 MiB (or a single larger
//! command). The waiting requests are keyed by the entry's index, and get their response when that index is applied. If
//! the entry has the term in which it was proposed, they receive the commands' outcomes. If an entry from another term
//! was committed instead, they fail as not applied.
//!
//! Invariant: an operation only fails as not applied when that is certain. After a loss of leadership, the outcome of
//! an unapplied write is unknown: it may have reached another replica, and even an entry that is overwritten here may
//! still be committed elsewhere.
//!
//! The leader acknowledges an async write *early*, before any sync, unless a pending split, lock, restore or session
//! eviction could still cause it to be rejected. In that case it waits like a sync write. To detect these cases, the
//! leader keeps running *totals* over all of its unapplied entries.

mod entries;
mod entry_size;

use std::collections::{BTreeMap, VecDeque};

use crate::{
    model::{
        command::{Command, Condition, SessionStamp, Write, estimated_encoded_bytes, two_phase::Step},
        error::Error,
        types::{LogIndex, META_SHARD, RequestId, Sequence, SessionId, ShardId, Term, Time},
    },
    state::{
        ShardState,
        sessions::{self, sequences::SequenceMap},
    },
    turn::{io::Durability, settings::Settings},
};

/// Approximate limit in bytes on the commands waiting to be proposed. Beyond it, writes are rejected as overloaded.
///
/// The queue normally stays far smaller, but commands accumulate during a leadership transfer. The value is half of
/// raft's default limit on uncommitted data, so that raft can accept the whole queue if the transfer fails.
const QUEUED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The request that is waiting for a command to be proposed and applied.
#[derive(Debug)]
pub(super) struct CommandWaiter {
    pub(super) request: RequestId,
    pub(super) deadline: Time,
    /// Whether the request already received a response, for example because it was acknowledged early as an async write
    /// or because it timed out. Always true for an internal command, which has no client.
    pub(super) answered: bool,
}

impl CommandWaiter {
    /// Returns the request that still needs a response, or `None` if it already received one or the command is
    /// internal. An internal command's request id is a placeholder, and may equal the id of a real request.
    pub(super) fn unanswered(&self) -> Option<RequestId> {
        (!self.answered).then_some(self.request)
    }
}

/// A command that is waiting to be proposed to raft.
#[derive(Debug)]
pub(super) struct QueuedCommand {
    pub(super) waiting: CommandWaiter,
    pub(super) command: Command,
    pub(super) durability: Durability,
}

impl QueuedCommand {
    /// Wraps a command that the node itself issued, with no client waiting for the result.
    pub(super) fn internal(command: Command) -> Self {
        let waiting = CommandWaiter { request: RequestId(0), deadline: Time(0), answered: true };
        Self { waiting, command, durability: Durability::Sync }
    }
}

/// A Raft entry that this leader has proposed but not yet applied.
#[derive(Debug)]
pub(super) struct ProposedEntry {
    pub(super) term: Term,
    pub(super) waiting: Vec<CommandWaiter>,
    /// The entry's `Prepare` and `Finish` steps, from which the lock queue predicts the shard's locks.
    lock_steps: Vec<Step>,
    /// This entry's contribution to the counters that `Proposals` keeps over all unapplied entries. It is subtracted
    /// when the entry is applied.
    totals: EntryTotals,
}

#[derive(Debug, Default)]
struct EntryTotals {
    stamps: Vec<SessionStamp>,
    session_bytes: usize,
    sessions: usize,
    splits: usize,
    prepares: usize,
    maintenance: usize,
    marks: usize,
    expiries: usize,
    /// Number of async writes in the entry that were acknowledged before it committed.
    early_commands: usize,
    early_bytes: usize,
}

/// Tracks whether a replica has started a new *generation* since it was opened, which it must do before it proposes any
/// other command.
///
/// A generation is a random id embedded in sessions and watch tokens. It lets a shard restored from a disk copy reject
/// those issued after the copy was made. See [`crate::state::record::generations`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OwnGeneration {
    #[default]
    Needed,
    Proposed(Term),
    Applied,
}

/// The commands of one replica that are queued or proposed, but not yet applied.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// Commands waiting to be proposed. They either arrived in this event loop turn, or writes are paused for a
    /// leadership transfer, a read snapshot or a backup.
    queued: Vec<QueuedCommand>,
    /// Estimated encoded size of the commands in `queued`, in bytes.
    queued_bytes: usize,
    /// The proposed but unapplied entries, keyed by log index.
    proposed: BTreeMap<LogIndex, ProposedEntry>,
    /// Total number of commands in `queued` and `proposed`.
    count: usize,
    /// The log entries with async writes that were acknowledged before committing, each with the time of its first
    /// acknowledgement. The time is `None` if the clock has since gone backwards.
    early: VecDeque<(LogIndex, Option<Time>)>,
    /// The highest log index that linearizable reads must wait for. Its entry either has an async write that was
    /// acknowledged before committing, or is included in a snapshot or backup.
    acknowledged: LogIndex,
    /// The highest log index whose entry no longer counts towards the totals for unapplied commands. If the state is
    /// reloaded from a checkpoint, its applied index may be lower than this.
    last_removed: LogIndex,
    early_commands: usize,
    early_bytes: usize,
    session_bytes: usize,
    sessions: usize,
    /// Number of shard splits that are proposed but not yet applied. A write proposed after a split may find that its
    /// key has moved to another shard.
    splits: usize,
    /// Number of proposed but unapplied commands that lock keys or close the shard for a restore. A write proposed
    /// after such a command may be blocked or rejected.
    prepares: usize,
    /// Number of proposed but unapplied maintenance commands, as defined by [`is_maintenance`].
    maintenance: usize,
    marks: usize,
    expiries: usize,
    /// The unapplied commands of each client session, as a pair. The first part counts the commands with each sequence
    /// number. The second is the highest *floor* that they carry: the sequence number below which the client has
    /// received all responses.
    open: BTreeMap<SessionId, (SequenceMap<u32>, Sequence)>,
    generation: OwnGeneration,
}

impl Proposals {
    pub(super) fn new(shard: ShardId) -> Self {
        Self {
            generation: if shard == META_SHARD { OwnGeneration::Applied } else { OwnGeneration::Needed },
            ..Self::default()
        }
    }

    /// Records that this leader's `BeginGeneration` command has been applied, so that the replica doesn't need to
    /// propose another.
    pub(super) fn record_generation_applied(&mut self) {
        self.generation = OwnGeneration::Applied;
    }

    /// Returns the number of commands that are waiting to be proposed or applied.
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Queues a command to be proposed at the end of the event loop turn.
    pub(super) fn queue(&mut self, queued: QueuedCommand) {
        self.count += 1;
        self.queued_bytes += estimated_encoded_bytes(&queued.command);
        self.queued.push(queued);
    }

    /// Returns the number of maintenance commands (see [`is_maintenance`]) that are waiting to be proposed or applied.
    pub(super) fn maintenance_count(&self) -> usize {
        self.maintenance + self.queued.iter().filter(|queued| is_maintenance(&queued.command)).count()
    }

    /// Returns whether a mark (the command that makes all replicas take a checkpoint) is waiting to be proposed or
    /// applied, in which case a second mark would be redundant.
    pub(super) fn has_mark(&self) -> bool {
        self.marks > 0 || self.queued.iter().any(|queued| queued.command == Command::Mark)
    }

    /// Iterates over two-phase commit steps that are waiting to be proposed or applied. These include all that take or
    /// release locks.
    pub(super) fn unapplied_steps(&self) -> impl Iterator<Item = &Step> {
        let queued = self.queued.iter().filter_map(|queued| match &queued.command {
            Command::Step(step) => Some(&**step),
            _ => None,
        });
        self.proposed.values().flat_map(|entry| &entry.lock_steps).chain(queued)
    }

    /// Returns whether any commands are waiting to be proposed.
    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Returns whether a shard split is waiting to be proposed or applied.
    pub(super) fn has_split(&self) -> bool {
        self.splits > 0 || self.queued.iter().any(|queued| matches!(queued.command, Command::Split(_)))
    }

    /// Returns whether any client is waiting for the outcome of a queued or proposed command.
    pub(super) fn has_callers(&self) -> bool {
        let queued = self.queued.iter().map(|queued| &queued.waiting);
        let proposed = self.proposed.values().flat_map(|entry| &entry.waiting);
        queued.chain(proposed).any(|waiting| !waiting.answered)
    }

    /// Returns whether a key expiry command is waiting to be proposed or applied.
    pub(super) fn has_expiry(&self) -> bool {
        self.expiries > 0 || self.queued.iter().any(|queued| matches!(queued.command, Command::Expire(_)))
    }

    /// Returns whether the proposal queue has capacity for another command.
    pub(super) fn has_capacity(&self) -> bool {
        self.queued_bytes < QUEUED_BYTES_MAX
    }

    /// Returns whether the proposal queue is so large that another event loop turn could fill it, or that raft might
    /// not accept all of it at once.
    pub(super) fn has_many_queued_bytes(&self, settings: &Settings) -> bool {
        self.queued_bytes >= (QUEUED_BYTES_MAX / 8 * 3).min(settings.uncommitted_bytes_max / 2)
    }

    /// Removes and returns all commands that have not been proposed yet.
    pub(super) fn take_queued(&mut self) -> Vec<QueuedCommand> {
        self.count -= self.queued.len();
        self.queued_bytes = 0;
        super::take_batch(&mut self.queued)
    }

    /// Retains only the queued commands for which `keep` returns true. Proposed commands are not affected.
    pub(super) fn retain_queued(&mut self, keep: impl FnMut(&QueuedCommand) -> bool) {
        let before = self.queued.len();
        self.queued.retain(keep);
        self.count -= before - self.queued.len();
        if self.queued.len() < before {
            self.queued_bytes = self.queued.iter().map(|queued| estimated_encoded_bytes(&queued.command)).sum();
        }
    }

    /// Returns the highest log index that linearizable reads must wait for. It covers async writes that were
    /// acknowledged before committing, so that clients can read their own writes. It also covers the entries included
    /// in a snapshot or backup.
    pub(super) fn acknowledged_up_to(&self) -> LogIndex {
        self.acknowledged
    }

    /// Makes linearizable reads wait until at least `index` is applied.
    pub(super) fn acknowledge_up_to(&mut self, index: LogIndex) {
        self.acknowledged = self.acknowledged.max(index);
    }

    /// Returns whether any async write has been acknowledged but not yet committed.
    pub(super) fn has_uncommitted_async(&self) -> bool {
        self.early_commands > 0
    }

    /// Adds a proposed command to the running totals over all unapplied commands. Also adds it to `totals`, the
    /// subtotals for its log entry at `index`. If the command is an async write that was acknowledged before
    /// committing, `early` is the time of that acknowledgement.
    fn add(&mut self, index: LogIndex, command: &Command, early: Option<Time>, totals: &mut EntryTotals) {
        // Each amount is added both to the totals and to the entry's share, which `take` subtracts when the entry is
        // applied.
        let session_bytes = sessions::session_bytes_added_max(command);
        self.session_bytes += session_bytes;
        totals.session_bytes += session_bytes;

        if !matches!(command, Command::Write(_)) {
            let counts = [
                (matches!(command, Command::OpenSession(_)), &mut self.sessions, &mut totals.sessions),
                (matches!(command, Command::Split(_)), &mut self.splits, &mut totals.splits),
                (may_block_writes(command), &mut self.prepares, &mut totals.prepares),
                (is_maintenance(command), &mut self.maintenance, &mut totals.maintenance),
                (matches!(command, Command::Mark), &mut self.marks, &mut totals.marks),
                (matches!(command, Command::Expire(_)), &mut self.expiries, &mut totals.expiries),
            ];
            for (_, all, own) in counts.into_iter().filter(|(counts, ..)| *counts) {
                *all += 1;
                *own += 1;
            }
        }

        if let Some(stamp) = command.stamp() {
            let (open, floor) = self.open.entry(stamp.session).or_default();
            // The same sequence number may appear in two entries.
            match open.get_mut(stamp.sequence) {
                Some(count) => *count += 1,
                None => _ = open.insert(stamp.sequence, 1),
            }
            totals.stamps.push(stamp);
            *floor = (*floor).max(stamp.floor);
        }

        if let Some(now) = early {
            let bytes = estimated_encoded_bytes(command);
            self.early_commands += 1;
            self.early_bytes += bytes;
            totals.early_commands += 1;
            totals.early_bytes += bytes;

            // The age limit only applies to the oldest write, so one timestamp per entry is enough.
            if self.early.back().is_none_or(|(last, _)| *last < index) {
                self.early.push_back((index, Some(now)));
            }
            assert!(
                matches!(command, Command::Write(write) if check_async(write).is_ok()),
                "only a write without a condition and a result is acknowledged early"
            );
            self.acknowledged = index;
        }
    }

    /// Removes and returns the proposed entry at `index`, and subtracts it from the running totals.
    pub(super) fn take(&mut self, index: LogIndex) -> Option<ProposedEntry> {
        let proposed = self.proposed.remove(&index)?;
        let totals = &proposed.totals;
        self.last_removed = self.last_removed.max(index);
        self.count -= proposed.waiting.len();
        while self.early.pop_front_if(|(early, _)| *early <= index).is_some() {}

        self.early_commands -= totals.early_commands;
        self.early_bytes -= totals.early_bytes;
        self.session_bytes -= totals.session_bytes;
        self.sessions -= totals.sessions;
        self.splits -= totals.splits;
        self.prepares -= totals.prepares;
        self.maintenance -= totals.maintenance;
        self.marks -= totals.marks;
        self.expiries -= totals.expiries;

        // A session is only tracked here while it has unapplied commands. After that, its sequence numbers and floor
        // are in the state.
        for stamp in &totals.stamps {
            if let Some((open, _)) = self.open.get_mut(&stamp.session) {
                if let Some(count) = open.get_mut(stamp.sequence) {
                    *count -= 1;
                    if *count == 0 {
                        open.remove(stamp.sequence);
                    }
                }
                if open.is_empty() {
                    self.open.remove(&stamp.session);
                }
            }
        }

        debug_assert!(
            self.proposed.first_key_value().is_none_or(|(first, _)| *first > index),
            "entries are answered in the order of the log"
        );
        debug_assert!(
            !self.proposed.is_empty() || self.are_totals_zero(),
            "each entry takes out of the totals what it has added"
        );
        Some(proposed)
    }

    fn are_totals_zero(&self) -> bool {
        let Self {
            early_commands,
            early_bytes,
            session_bytes,
            sessions,
            splits,
            prepares,
            maintenance,
            marks,
            expiries,
            ..
        } = *self;
        [early_commands, early_bytes, session_bytes, sessions, splits, prepares, maintenance, marks, expiries] == [0; 9]
            && self.count == self.queued.len()
            && self.early.is_empty()
            && self.open.is_empty()
    }

    /// Returns the waiters of all commands that are proposed but not yet applied.
    pub(super) fn waiting_mut(&mut self) -> impl Iterator<Item = &mut CommandWaiter> {
        self.proposed.values_mut().flat_map(|proposed| &mut proposed.waiting)
    }

    /// Marks all proposed commands as answered, and returns the requests that the caller must respond to. The commands
    /// themselves are still tracked as unapplied.
    pub(super) fn end_waits(&mut self) -> Vec<RequestId> {
        let ended = self.waiting_mut().filter_map(|waiting| {
            let request = waiting.unanswered();
            waiting.answered = true;
            request
        });
        ended.collect()
    }

    /// Removes all proposed entries and resets the running totals after a loss of leadership. Returns the entries'
    /// waiters.
    pub(super) fn take_all(&mut self) -> Vec<CommandWaiter> {
        let proposed = std::mem::take(&mut self.proposed);
        // Commands that were never proposed stay queued. They are not in any log, so they are known not to have been
        // applied.
        let queued = std::mem::take(&mut self.queued);
        *self = Self {
            count: queued.len(),
            queued_bytes: self.queued_bytes,
            queued,
            generation: self.generation,
            ..Self::default()
        };
        proposed.into_values().flat_map(|proposed| proposed.waiting).collect()
    }

    /// Shifts request deadlines after the clock jumped backwards by `micros`, so that requests don't wait longer than
    /// intended. The age of the uncommitted early-acknowledged writes becomes unknown, so no more writes are
    /// acknowledged early until they commit.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        let proposed = self.proposed.values_mut().flat_map(|proposed| &mut proposed.waiting);
        for waiting in self.queued.iter_mut().map(|queued| &mut queued.waiting).chain(proposed) {
            waiting.deadline = waiting.deadline.minus_micros(micros);
        }
        for (_, at) in &mut self.early {
            // Mark the time as unknown. Using a time in the distant past wouldn't work, because the clock may be close
            // to zero.
            *at = None;
        }
    }

    /// Returns whether the oldest uncommitted early-acknowledged write, if there is one, is known to be at most
    /// `micros_max` old.
    fn is_oldest_early_within(&self, now: Time, micros_max: u64) -> bool {
        self.early.front().is_none_or(|(_, at)| at.is_some_and(|at| now.micros_since(at) <= micros_max))
    }

    /// Returns whether the client's session is certain to accept a write with the idempotency key `stamp` once all
    /// earlier commands are applied. Returns false if the write might be rejected or treated as a duplicate.
    fn stamp_is_certain(&self, state: &ShardState, stamp: SessionStamp) -> bool {
        // The session must accept the write in the current state.
        let known = state.session(stamp.session).filter(|session| {
            session.owner() == stamp.user
                && !session.has_applied(stamp.sequence)
                && stamp.sequence >= session.floor()
                && stamp.sequence >= stamp.floor
        });
        let Some(session) = known else {
            point!(AsyncWaitedForItsSession);
            return false;
        };

        // It must also accept the write after the earlier entries are applied. They may contain the same sequence
        // number, raise the floor above it, or fill the session.
        let unapplied = self.open.get(&stamp.session);
        let (open, floor) = unapplied.map_or((0, Sequence(0)), |(open, floor)| (open.len(), *floor));
        let twice = unapplied.is_some_and(|(open, _)| open.contains(stamp.sequence));
        point!(AsyncWaitedForTwo if twice || stamp.sequence < floor);
        let is_full = session.open() + open >= state.session_bounds().open_max;
        point!(AsyncWaitedForAFullSession if is_full);
        !twice && stamp.sequence >= floor && !is_full
    }
}

/// Returns whether `command` is a maintenance command, which a leader reissues until it is applied.
fn is_maintenance(command: &Command) -> bool {
    matches!(
        command,
        Command::RaiseLevel(_)
            | Command::TrimSessions(_)
            | Command::TrimDeletions { .. }
            | Command::Split(_)
            | Command::Settle(_)
            | Command::Drop(_)
            | Command::Discard(_)
            | Command::Swept(_)
    )
}

fn may_block_writes(command: &Command) -> bool {
    match command {
        Command::Step(step) => matches!(**step, Step::Prepare(_)),
        Command::Note(note) => note.closes_shard(),
        _ => false,
    }
}

/// Rejects a write that can never be async. For all other writes, the leader's running totals determine whether they
/// are acknowledged early.
///
/// # Errors
/// Returns `Invalid` if the write has a condition, produces a result (an increment or a renewal), or requests the
/// previous entry.
pub(super) fn check_async(write: &Write) -> Result<(), Error> {
    if write.condition != Condition::Always {
        return Err(Error::invalid(
            "an async write can't have a condition: whether it holds is known only when it is decided",
        ));
    }
    if write.action.has_result() {
        return Err(Error::invalid(
            "an increment or a renewal can't be async: its result is known only when it is decided",
        ));
    }
    if write.return_previous {
        return Err(Error::invalid(
            "an async write can't return the previous entry: it is known only when it is decided",
        ));
    }
    Ok(())
}
