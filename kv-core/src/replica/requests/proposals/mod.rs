//! Writes on their way into the log.
//!
//! All commands of a turn are proposed together, in entries of at most 1 MiB or one command. The requests that wait are
//! kept by the entry's index and answered when it is applied: with the outcome if the term is the one in which it was
//! proposed, as not applied if an entry of another term was committed in its place.
//!
//! Invariant: an operation is answered as not applied only where that is proven. When the leadership is lost, the
//! outcome of a write that is not applied is unknown: it may have reached another replica, and even an entry that is
//! overwritten here may be committed elsewhere.
//!
//! The leader acknowledges an async write *early*, before any sync, unless a pending split, lock, restore or session eviction
//! could still reject it. Then it waits as a sync write does. To know that, the leader keeps *totals* over all its
//! entries that are not applied yet.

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

/// Bytes of commands that wait to be proposed, about. One turn brings far fewer; they gather while a hand-over is under
/// way. Past it writes are refused as overloaded. Half of what raft by default holds uncommitted, so that it takes them
/// all when the hand-over comes to nothing.
const QUEUED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A command that waits to be proposed, or for its entry to be applied.
#[derive(Debug)]
pub(super) struct CommandWaiter {
    pub(super) request: RequestId,
    pub(super) deadline: Time,
    /// Already answered: as async, or because its deadline passed.
    pub(super) answered: bool,
}

impl CommandWaiter {
    /// The request to answer; `None` if it was answered, or if the command is the node's own. The number of an own
    /// command's request means nothing: another request may have it.
    pub(super) fn unanswered(&self) -> Option<RequestId> {
        (!self.answered).then_some(self.request)
    }
}

/// A command of this turn.
#[derive(Debug)]
pub(super) struct QueuedCommand {
    pub(super) waiting: CommandWaiter,
    pub(super) command: Command,
    pub(super) durability: Durability,
}

impl QueuedCommand {
    /// A command of the node's own. No request waits for it.
    pub(super) fn internal(command: Command) -> Self {
        let waiting = CommandWaiter { request: RequestId(0), deadline: Time(0), answered: true };
        Self { waiting, command, durability: Durability::Sync }
    }
}

/// An entry of this leader's that is not applied yet.
#[derive(Debug)]
pub(super) struct ProposedEntry {
    pub(super) term: Term,
    pub(super) waiting: Vec<CommandWaiter>,
    /// Its share of the totals.
    share: EntryTotals,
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
    /// Of the writes in it that were acknowledged early.
    early_commands: usize,
    early_bytes: usize,
}

/// How far a replica is with the generation that it owes since it was opened; see
/// [`crate::state::record::generations`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OwnGeneration {
    #[default]
    Needed,
    Proposed(Term),
    Applied,
}

/// The writes of one replica that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// Of this turn, or waiting for a hand-over or a hold to end.
    queued: Vec<QueuedCommand>,
    /// Their bytes, about.
    queued_bytes: usize,
    /// By the index of their entry.
    proposed: BTreeMap<LogIndex, ProposedEntry>,
    /// How many commands are in both.
    count: usize,
    /// Entries with writes acknowledged early, and when the first of each was; `None` if the clock has gone back since.
    early: VecDeque<(LogIndex, Option<Time>)>,
    /// The last index with a write that this leader acknowledged early, or that a cut contains.
    acknowledged: LogIndex,
    /// The last index that has left the totals. A state that is loaded again may be behind it.
    taken: LogIndex,
    early_commands: usize,
    early_bytes: usize,
    session_bytes: usize,
    sessions: usize,
    /// Splits that are not applied yet: a write behind one may find its key gone.
    splits: usize,
    /// The same for steps that lock keys, and for notes: a write behind one may find its key locked, or its shard closed.
    prepares: usize,
    /// Commands of [`is_maintenance`] that are not applied yet.
    maintenance: usize,
    marks: usize,
    expiries: usize,
    /// Unapplied sequences and the highest floor of each session.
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

    /// Notes that the generation which this leader has proposed is applied.
    pub(super) fn record_generation_applied(&mut self) {
        self.generation = OwnGeneration::Applied;
    }

    /// How many commands wait.
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Queues a command, to be proposed at the end of the turn.
    pub(super) fn queue(&mut self, queued: QueuedCommand) {
        self.count += 1;
        self.queued_bytes += estimated_encoded_bytes(&queued.command);
        self.queued.push(queued);
    }

    /// How many commands of [`is_maintenance`] wait.
    pub(super) fn maintenance_count(&self) -> usize {
        self.maintenance + self.queued.iter().filter(|queued| is_maintenance(&queued.command)).count()
    }

    /// Whether a mark waits. Another one would do the same.
    pub(super) fn has_mark(&self) -> bool {
        self.marks > 0 || self.queued.iter().any(|queued| queued.command == Command::Mark)
    }

    /// Whether commands wait to be proposed.
    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Whether a split waits.
    pub(super) fn has_split(&self) -> bool {
        self.splits > 0 || self.queued.iter().any(|queued| matches!(queued.command, Command::Split(_)))
    }

    /// Whether a caller waits for the outcome of its command.
    pub(super) fn has_callers(&self) -> bool {
        let queued = self.queued.iter().map(|queued| &queued.waiting);
        let proposed = self.proposed.values().flat_map(|entry| &entry.waiting);
        queued.chain(proposed).any(|waiting| !waiting.answered)
    }

    /// Whether an expiry waits.
    pub(super) fn has_expiry(&self) -> bool {
        self.expiries > 0 || self.queued.iter().any(|queued| matches!(queued.command, Command::Expire(_)))
    }

    /// Whether another command may be queued.
    pub(super) fn has_capacity(&self) -> bool {
        self.queued_bytes < QUEUED_BYTES_MAX
    }

    /// Whether the queue has so many bytes that a further turn could fill it, or that raft might not take them at once.
    pub(super) fn has_many_queued_bytes(&self, settings: &Settings) -> bool {
        self.queued_bytes >= (QUEUED_BYTES_MAX / 8 * 3).min(settings.uncommitted_bytes_max / 2)
    }

    /// Takes out all commands that are not proposed yet.
    pub(super) fn take_queued(&mut self) -> Vec<QueuedCommand> {
        self.count -= self.queued.len();
        self.queued_bytes = 0;
        super::take_batch(&mut self.queued)
    }

    /// Keeps only those of the commands not proposed yet for which `keep` says so.
    pub(super) fn retain_queued(&mut self, keep: impl FnMut(&QueuedCommand) -> bool) {
        let before = self.queued.len();
        self.queued.retain(keep);
        self.count -= before - self.queued.len();
        if self.queued.len() < before {
            self.queued_bytes = self.queued.iter().map(|queued| estimated_encoded_bytes(&queued.command)).sum();
        }
    }

    /// The last index that holds a write acknowledged early: reads wait for it, so that callers read their own.
    pub(super) fn acknowledged_up_to(&self) -> LogIndex {
        self.acknowledged
    }

    /// Has reads wait for this index too.
    pub(super) fn acknowledge_up_to(&mut self, index: LogIndex) {
        self.acknowledged = self.acknowledged.max(index);
    }

    /// Whether writes acknowledged early are still uncommitted.
    pub(super) fn has_uncommitted_async(&self) -> bool {
        self.early_commands > 0
    }

    /// Adds a command of the entry at `index` to the totals.
    fn add(&mut self, index: LogIndex, command: &Command, early: Option<Time>, share: &mut EntryTotals) {
        // Each amount is added twice: to the totals, and to the entry's share, which `take` subtracts when the entry is
        // applied.
        let session_bytes = sessions::session_bytes_added_max(command);
        self.session_bytes += session_bytes;
        share.session_bytes += session_bytes;

        if !matches!(command, Command::Write(_)) {
            let counts = [
                (matches!(command, Command::OpenSession(_)), &mut self.sessions, &mut share.sessions),
                (matches!(command, Command::Split(_)), &mut self.splits, &mut share.splits),
                (may_block_writes(command), &mut self.prepares, &mut share.prepares),
                (is_maintenance(command), &mut self.maintenance, &mut share.maintenance),
                (matches!(command, Command::Mark), &mut self.marks, &mut share.marks),
                (matches!(command, Command::Expire(_)), &mut self.expiries, &mut share.expiries),
            ];
            for (_, all, own) in counts.into_iter().filter(|(counts, ..)| *counts) {
                *all += 1;
                *own += 1;
            }
        }

        if let Some(stamp) = command.stamp() {
            let (open, floor) = self.open.entry(stamp.session).or_default();
            // The same sequence may stand in two entries.
            match open.get_mut(stamp.sequence) {
                Some(count) => *count += 1,
                None => _ = open.insert(stamp.sequence, 1),
            }
            share.stamps.push(stamp);
            *floor = (*floor).max(stamp.floor);
        }

        if let Some(now) = early {
            let bytes = estimated_encoded_bytes(command);
            self.early_commands += 1;
            self.early_bytes += bytes;
            share.early_commands += 1;
            share.early_bytes += bytes;

            // The bound on age concerns the oldest write, so one time for each entry is enough.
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

    /// Takes the entry at an index out of the totals.
    pub(super) fn take(&mut self, index: LogIndex) -> Option<ProposedEntry> {
        let proposed = self.proposed.remove(&index)?;
        let share = &proposed.share;
        self.taken = self.taken.max(index);
        self.count -= proposed.waiting.len();
        while self.early.front().is_some_and(|(early, _)| *early <= index) {
            self.early.pop_front();
        }

        self.early_commands -= share.early_commands;
        self.early_bytes -= share.early_bytes;
        self.session_bytes -= share.session_bytes;
        self.sessions -= share.sessions;
        self.splits -= share.splits;
        self.prepares -= share.prepares;
        self.maintenance -= share.maintenance;
        self.marks -= share.marks;
        self.expiries -= share.expiries;

        // A session is tracked here only while it has commands that are not applied. After that the state knows its
        // sequences and its floor.
        for stamp in &share.stamps {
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

    /// The commands that are proposed and not applied.
    pub(super) fn waiting_mut(&mut self) -> impl Iterator<Item = &mut CommandWaiter> {
        self.proposed.values_mut().flat_map(|proposed| &mut proposed.waiting)
    }

    /// Ends the waits for proposed commands, and keeps their totals.
    pub(super) fn end_waits(&mut self) -> Vec<RequestId> {
        let ended = self.waiting_mut().filter_map(|waiting| {
            let request = waiting.unanswered();
            waiting.answered = true;
            request
        });
        ended.collect()
    }

    /// Takes all entries out of the totals: the leadership is lost.
    pub(super) fn take_all(&mut self) -> Vec<CommandWaiter> {
        let proposed = std::mem::take(&mut self.proposed);
        // Commands that were never proposed stay queued. They are in no log, so their outcome is not in doubt.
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

    /// The clock went back: requests wait no longer than before. It is not known for how long writes acknowledged early
    /// have been uncommitted, so no more are acknowledged early until these are committed.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        let proposed = self.proposed.values_mut().flat_map(|proposed| &mut proposed.waiting);
        for waiting in self.queued.iter_mut().map(|queued| &mut queued.waiting).chain(proposed) {
            waiting.deadline = waiting.deadline.minus_micros(micros);
        }
        for (_, at) in &mut self.early {
            // The time becomes unknown. A time long ago would not do, since the clock may be close to its zero.
            *at = None;
        }
    }

    /// Whether the oldest write that was acknowledged early is known to be no older than this.
    fn is_oldest_early_within(&self, now: Time, micros_max: u64) -> bool {
        self.early.front().is_none_or(|(_, at)| at.is_some_and(|at| now.micros_since(at) <= micros_max))
    }

    /// Whether a write with this stamp is certain to be neither refused nor answered from memory once all before it are
    /// applied.
    fn stamp_is_certain(&self, state: &ShardState, stamp: SessionStamp) -> bool {
        // The session must take the write as the state is now.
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

        // It must still take it after the entries before it. Those may hold the same sequence, raise the floor above
        // it, or fill the session.
        let unapplied = self.open.get(&stamp.session);
        let (open, floor) = unapplied.map_or((0, Sequence(0)), |(open, floor)| (open.len(), *floor));
        let twice = unapplied.is_some_and(|(open, _)| open.contains(stamp.sequence));
        point!(AsyncWaitedForTwo if twice || stamp.sequence < floor);
        let is_full = session.open() + open >= state.session_bounds().open_max;
        point!(AsyncWaitedForAFullSession if is_full);
        !twice && stamp.sequence >= floor && !is_full
    }
}

/// Whether a command is one that a leader gives again and again until it is applied.
fn is_maintenance(command: &Command) -> bool {
    matches!(
        command,
        Command::RaiseLevel(_)
            | Command::TrimSessions(_)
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

/// Refuses writes that can't be async. For others the totals decide.
///
/// # Errors
/// `Invalid` if the write has a condition or requests the previous entry.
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
