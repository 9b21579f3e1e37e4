//! Reads and writes that are blocked on a lock held by a cross-shard transaction.
//!
//! The write behind a lock may already be committed, in which case the key's stored entry is outdated. A read with a
//! freshness guarantee therefore waits until the lock is released. It ignores locks granted after its first attempt:
//! those transactions commit after the read started, and the entry was current until then. A continuous stream of
//! transactions therefore can't starve a read.
//!
//! A write that hits a lock when it is applied has no effect, and is proposed again when the key's writer or all of its
//! readers have released it. Until then, the leader doesn't let any other transaction lock that key. The same applies to
//! keys that are [`overdue`] for expiry. Readers also yield to writers on [`contended`] keys.
//!
//! Invariant: blocked requests use at most half of a shard's request limit, so that there is always capacity for the
//! steps that release the locks.
//!
//! A blocked read doesn't ask the transaction's primary shard for the outcome. Its wait usually lasts for one disk
//! sync, but takes more than a second if the coordinator's node crashed.

mod contended;
mod overdue;

use std::collections::BTreeMap;

use self::{
    contended::{ContendedKeys, WriterKind, YIELD_MICROS},
    overdue::{OverdueKeys, partition_head},
};
use super::{
    proposals::{CommandWaiter, QueuedCommand},
    reads::{Read, Target},
};
use crate::{
    model::{
        command::{
            Command, CommandOutcome, Transaction, estimated_encoded_bytes,
            two_phase::{AbortReason, Decision, LockId, Prepare, Step, StepAnswer},
        },
        error::{Error, RETRY_SOON_MS},
        transaction::Access,
        types::{Key, LogIndex, Revision, Time},
    },
    replica::machine::Machine,
    state::{
        ShardState,
        transactions::locks::{Intent, KeyLock},
    },
    turn::{
        Context,
        io::{Consistency, Durability},
        settings::Settings,
    },
};

/// Maximum total size in bytes of the writes that are blocked on locks in one shard. Additional writes are rejected as
/// overloaded.
const BLOCKED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The requests of one replica that are blocked on transaction locks.
#[derive(Debug, Default)]
pub(super) struct BlockedRequests {
    waiting: BTreeMap<Blocker, Waiters>,
    count: usize,
    /// Estimated total size of the blocked writes, in bytes.
    bytes: usize,
    pub(super) overdue: OverdueKeys,
    contended: ContendedKeys,
}

/// What a blocked request is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Blocker {
    /// A write lock.
    Writer(LockId),
    /// All read locks on a key.
    Readers(Key),
}

impl Blocker {
    fn of(lock: &KeyLock) -> Self {
        if lock.intent == Intent::Keep { Self::Readers(lock.key.clone()) } else { Self::Writer(lock.id()) }
    }

    fn is_held(&self, state: &ShardState) -> bool {
        match self {
            Self::Writer(lock) => state.holds(*lock),
            Self::Readers(key) => has_readers(key, state) && state.owns(key),
        }
    }
}

/// The requests that are blocked on one write lock, or on the read locks of one key.
#[derive(Debug, Default)]
struct Waiters {
    /// The replica's applied index when a request last blocked on the lock. The lock only counts as released if it is
    /// absent from a state that has reached this index. A state reloaded from an older checkpoint may simply predate
    /// the lock.
    index: LogIndex,
    reads: Vec<BlockedRead>,
    writes: Vec<QueuedCommand>,
}

#[derive(Debug)]
pub(super) struct BlockedRead {
    pub(super) read: Read,
    /// The shard's revision when the read was first attempted. The read ignores locks granted after this revision.
    revision: Revision,
    /// The time as of which the state was known to be current, or `None` if the clock has since gone backwards.
    as_of: Option<Time>,
}

impl BlockedRead {
    /// Returns the next transaction lock that the blocked read has to wait for, if any. Locks granted after the read's
    /// first attempt are ignored.
    pub(super) fn next_lock(&self, state: &ShardState) -> Option<Blocker> {
        lock_before(&self.read, self.revision, state)
    }

    /// Returns the staleness to report in the response, or `None` if the read has waited longer than its staleness
    /// bound allows.
    pub(super) fn age_micros(&self, now: Time) -> Option<u64> {
        match self.read.consistency {
            Consistency::Bounded { age_micros_max } => {
                self.as_of.map(|as_of| now.micros_since(as_of)).filter(|age| *age <= age_micros_max)
            }
            Consistency::Linearizable | Consistency::Stale => Some(0),
        }
    }
}

impl BlockedRequests {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Parks the read if it has to wait for a transaction lock, or rejects it if too many requests are already blocked.
    /// Returns true in both cases, and false if the read can proceed. `age_micros` is the state's current staleness.
    #[inline]
    pub(super) fn block_read_if_locked(
        &mut self,
        read: &Read,
        age_micros: Option<u64>,
        state: &ShardState,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(lock) = lock_before(read, state.revision(), state) else { return false };
        if let Err(error) = self.check_capacity(0, cx.settings) {
            cx.reply(read.request, Err(error));
            return true;
        }
        point!(ReadWaitedForALock);
        let as_of = age_micros.map(|age| cx.now.minus_micros(age));
        self.waiters_of(lock, state).reads.push(BlockedRead { read: read.clone(), revision: state.revision(), as_of });
        true
    }

    fn check_capacity(&self, bytes: usize, settings: &Settings) -> Result<(), Error> {
        debug_assert!(self.count <= settings.waiting_requests_max / 2, "the steps that free locks always find room");
        if self.count >= settings.waiting_requests_max / 2 || self.bytes + bytes > BLOCKED_BYTES_MAX {
            return Err(Error::overloaded(
                "too many requests are waiting for keys that transactions have locked",
                RETRY_SOON_MS,
            ));
        }
        Ok(())
    }

    /// Parks a write that hit a transaction lock, until the lock is released.
    ///
    /// # Errors
    /// Fails if too many requests are already blocked.
    pub(super) fn block_write(
        &mut self,
        waiting: CommandWaiter,
        command: &Command,
        state: &ShardState,
        settings: &Settings,
    ) -> Result<(), Error> {
        let bytes = estimated_encoded_bytes(command);
        self.check_capacity(bytes, settings)?;
        point!(WriteWaitedForALock);
        self.bytes += bytes;
        let lock = match command {
            Command::Write(write) => state.lock_of(&write.key),
            Command::Transact(transaction) | Command::Restore(_, transaction) => state.lock_blocking(transaction),
            _ => None,
        };
        // A later command in the same entry may have released the lock. The default id matches no lock, so it counts as
        // already released.
        let waiters = self.waiters_of(lock.map_or(Blocker::Writer(LockId::default()), Blocker::of), state);
        waiters.writes.push(QueuedCommand { waiting, command: command.clone(), durability: Durability::Sync });
        Ok(())
    }

    /// Decides whether a cross-shard transaction must be refused its locks because other requests have priority on one
    /// of the keys. Returns the rejection, or `None` if the transaction can proceed.
    ///
    /// Writers have priority over a reader that yields while the key is reserved for them. A write or key expiry that is
    /// already waiting for the key has priority over any transaction. So does a waiting read-only command, unless the
    /// key is reserved for writers.
    pub(super) fn refusal(&mut self, prepare: &Prepare, state: &ShardState, steady: Time) -> Option<StepAnswer> {
        let part = &prepare.part;
        let is_written = |key: &Key| part.written_keys().any(|written| written == key);
        let reserved = |key: &Key| {
            let of_partition = partition_head(key).and_then(|head| self.contended.reserved_micros(&head, steady));
            let micros = self.contended.reserved_micros(key, steady).max(of_partition)?;
            (!is_written(key)).then(|| (micros, key.clone()))
        };
        // Report the longest reservation, so that a single wait by the coordinator covers all of them.
        if prepare.yields_to_writers
            && self.contended.may_have_reservations(steady)
            && let Some((micros, key)) = part.keys().filter_map(reserved).max()
        {
            point!(ReaderYielded);
            return Some(StepAnswer::YieldToWriters(key, micros));
        }

        for key in part.keys() {
            // Don't let a new transaction lock a key that a write or an expiry is waiting for. Otherwise a stream of
            // transactions could keep relocking the key and starve the write.
            let waiters = state.lock_of(key).and_then(|lock| self.waiting.get(&Blocker::of(lock)));
            let waiting = waiters.map_or(&[][..], |waiters| &waiters.writes);
            if self.overdue.reserves(key) || waiting.iter().any(|queued| writes(&queued.command)) {
                return Some(StepAnswer::NotGranted(AbortReason::Aborted));
            }

            // Only read-only commands are waiting for this key. They go first, but a writer gets the key next.
            if !waiting.is_empty() && self.contended.reserved_micros(key, steady).is_none() {
                if !is_written(key) {
                    return Some(StepAnswer::NotGranted(AbortReason::Aborted));
                }
                self.contended.reserve(key, WriterKind::Retrying, steady);
                return Some(StepAnswer::YieldToWriters(key.clone(), YIELD_MICROS));
            }
        }
        None
    }

    /// Updates the reservations after `command` was applied. Reserves the keys on which read locks blocked it, or else
    /// releases the keys that it is done with. If a `Prepare` step got a reservation, changes `outcome` to say so.
    #[inline]
    pub(super) fn record_outcome(
        &mut self,
        command: &Command,
        outcome: &mut CommandOutcome,
        machine: &Machine,
        steady: Time,
    ) {
        let is_blocked = match &*outcome {
            CommandOutcome::Stepped(stepped) => matches!(
                stepped.answer,
                StepAnswer::NotGranted(AbortReason::Aborted)
                    | StepAnswer::Decided(Decision::NotDone(AbortReason::Aborted), _)
            ),
            outcome => matches!(outcome, CommandOutcome::Locked),
        };
        if is_blocked {
            machine.state().inspect(|state| self.reserve_keys(command, outcome, state, steady));
        } else if self.contended.may_have_reservations(steady) {
            self.release_keys(command, outcome, steady);
        }
    }

    fn reserve_keys(&mut self, command: &Command, outcome: &mut CommandOutcome, state: &ShardState, steady: Time) {
        // A topic command waits for any lock in its partition. The partition's head key represents all of its keys.
        let head = command.topic_command().map(|command| &command.partition).and_then(|partition| {
            state.lock_in(partition).is_some_and(|lock| lock.intent == Intent::Keep).then(|| partition.head())
        });
        for key in exclusive_keys(command).filter(|key| has_readers(key, state)).chain(head) {
            self.contended.reserve(key, WriterKind::of(command), steady);
            if let CommandOutcome::Stepped(stepped) = outcome
                && matches!(stepped.answer, StepAnswer::NotGranted(_))
            {
                stepped.answer = StepAnswer::YieldToWriters(key.clone(), YIELD_MICROS);
            }
        }
    }

    fn release_keys(&mut self, command: &Command, outcome: &CommandOutcome, steady: Time) {
        let stepped = if let CommandOutcome::Stepped(stepped) = outcome { Some(&**stepped) } else { None };
        // A key that gets a write lock stays reserved until `Finish` changes it, because another shard may still block
        // the transaction. Otherwise readers could block the transaction's keys in turn, forever.
        let is_pending = |key: &Key| match stepped.map(|stepped| &stepped.answer) {
            Some(StepAnswer::Granted(granted)) => granted.iter().any(|lock| lock.is_written && lock.key == *key),
            _ => false,
        };
        let changed = stepped.into_iter().flat_map(|stepped| &stepped.changes).map(|change| &change.key);
        for key in exclusive_keys(command).filter(|key| !is_pending(key)).chain(changed) {
            self.contended.release(key, WriterKind::of(command), steady);
        }
    }

    /// Records that another shard reserved `key` for a transaction whose primary shard is this one. The transaction's
    /// `Decide` step names the key, so it releases this copy of the reservation.
    pub(super) fn record_foreign_reservation(&mut self, key: &Key, steady: Time) {
        self.contended.reserve(key, WriterKind::Retrying, steady);
    }

    /// Returns whether readers have blocked a write of `transaction`, whose primary shard is this one, so that one of
    /// its keys is reserved for it.
    pub(super) fn has_reservation(&self, transaction: &Transaction, steady: Time) -> bool {
        self.contended.may_have_reservations(steady)
            && transaction.written_keys().any(|key| self.contended.awaits_retry(key, steady))
    }

    /// Retains only the blocked reads for which `keep` returns true.
    pub(super) fn retain_reads(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.waiting.values_mut().for_each(|waiters| waiters.reads.retain(|blocked| keep(&blocked.read)));
        self.recount();
    }

    /// Retains only the blocked writes for which `keep` returns true.
    pub(super) fn retain_writes(&mut self, mut keep: impl FnMut(&CommandWaiter) -> bool) {
        self.waiting.values_mut().for_each(|waiters| waiters.writes.retain(|queued| keep(&queued.waiting)));
        self.recount();
    }

    pub(super) fn clock_went_back(&mut self, micros: u64) {
        for Waiters { reads, writes, .. } in self.waiting.values_mut() {
            for blocked in reads {
                blocked.read.deadline = blocked.read.deadline.minus_micros(micros);
                blocked.as_of = None;
            }
            writes.iter_mut().for_each(|queued| queued.waiting.deadline = queued.waiting.deadline.minus_micros(micros));
        }
    }

    /// Returns the wait list for `lock` and increments the count of blocked requests. The caller must add exactly one
    /// request to the list.
    fn waiters_of(&mut self, lock: Blocker, state: &ShardState) -> &mut Waiters {
        self.count += 1;
        let waiters = self.waiting.entry(lock).or_default();
        waiters.index = waiters.index.max(state.applied().0);
        waiters
    }

    fn recount(&mut self) {
        self.waiting.retain(|_, waiters| waiters.reads.len() + waiters.writes.len() > 0);
        self.count = self.waiting.values().map(|waiters| waiters.reads.len() + waiters.writes.len()).sum();
        let writes = self.waiting.values().flat_map(|waiters| &waiters.writes);
        self.bytes = writes.map(|queued| estimated_encoded_bytes(&queued.command)).sum();
    }

    /// Returns the locks that have been released but still have requests waiting for them.
    pub(super) fn released_locks<'a>(&'a self, machine: &'a Machine) -> impl Iterator<Item = &'a Blocker> {
        let is_gone = |(lock, waiters): &(&Blocker, &Waiters)| {
            let state = machine.state().filter(|_| !machine.is_disputed());
            state.is_some_and(|state| state.applied().0 >= waiters.index && !lock.is_held(state))
        };
        self.waiting.iter().filter(is_gone).map(|(lock, _)| lock)
    }

    /// Removes and returns the reads and writes that are blocked on `lock`.
    pub(super) fn take(&mut self, lock: &Blocker) -> (Vec<BlockedRead>, Vec<QueuedCommand>) {
        let Waiters { reads, writes, .. } = self.waiting.remove(lock).unwrap_or_default();
        self.count -= reads.len() + writes.len();
        self.bytes -= writes.iter().map(|queued| estimated_encoded_bytes(&queued.command)).sum::<usize>();
        debug_assert_eq!(self.count == 0, self.waiting.is_empty(), "the count is that of the waiters");
        (reads, writes)
    }

    /// Puts a blocked read back on the wait list for `lock`, after `take` removed the read.
    pub(super) fn requeue_read(&mut self, read: BlockedRead, lock: Blocker, state: &ShardState) {
        self.waiters_of(lock, state).reads.push(read);
    }

    /// Returns whether any request is waiting for a transaction lock that has since been released.
    #[inline]
    pub(super) fn has_released_locks(&self, machine: &Machine) -> bool {
        self.count > 0 && self.released_locks(machine).next().is_some()
    }
}

fn has_readers(key: &Key, state: &ShardState) -> bool {
    state.lock_of(key).is_some_and(|lock| lock.intent == Intent::Keep)
}

/// Iterates over the keys on which a read lock would block `command`. Yields nothing if the command has no priority
/// over readers.
fn exclusive_keys(command: &Command) -> impl Iterator<Item = &Key> {
    let (key, transaction) = match command {
        Command::Write(write) => (Some(&write.key), None),
        Command::Transact(transaction) => (None, Some(&**transaction)),
        Command::Step(step) => (None, step.transaction()),
        _ => (None, None),
    };
    let accesses = transaction.filter(|_| writes(command)).into_iter().flat_map(Transaction::accesses);
    key.into_iter().chain(accesses.filter(|(_, access)| *access == Access::Write).map(|(key, _)| key))
}

/// Returns whether a command has priority over readers: it writes, or is a `Prepare` step that doesn't yield to writers.
fn writes(command: &Command) -> bool {
    match command {
        Command::Write(_) => true,
        Command::Transact(transaction) => !transaction.is_read_only(),
        Command::Step(step) => match &**step {
            Step::Prepare(prepare) => !prepare.yields_to_writers || !prepare.part.is_read_only(),
            Step::Decide(decide) => !decide.transaction.is_read_only(),
            _ => false,
        },
        _ => false,
    }
}

/// Returns a lock that `read` has to wait for, considering only locks granted at or before `revision`.
#[inline]
fn lock_before(read: &Read, revision: Revision, state: &ShardState) -> Option<Blocker> {
    // A read lock doesn't hide a newer value. A lock granted after the read's first attempt belongs to a transaction
    // that commits after the read started.
    let hides = |lock: &&KeyLock| {
        lock.intent != Intent::Keep && lock.revision <= revision && read.consistency != Consistency::Stale
    };
    let lock = match &read.target {
        Target::Key(key, _) => state.lock_of(key).filter(|lock| hides(lock) && state.owns(key)),
        Target::Page(page) => state.write_locks_within(&page.scan.range, page.arc).find(hides),
        Target::Changes(request) => state.write_locks_within(&request.range, request.arc).find(hides),
    };
    lock.map(Blocker::of)
}
