//! Reads and writes that wait for the lock of a transaction over shards.
//!
//! A lock with a write may be committed already, so the key's entry may be old. A read that needs a proof therefore
//! waits until the lock is gone. It passes locks that are given after its first look: their transactions commit after
//! the read began, and the entry was current until then. So no stream of transactions keeps a read waiting.
//!
//! A write that meets a lock when it is applied does nothing, and is proposed again when the lock is gone. Until then
//! the leader gives that key to no other transaction. Nor does it give one that is [`overdue`]. Transactions that
//! only read give way to writers on [`contended`] keys.
//!
//! Invariant: at most half of a shard's requests wait here, so that the steps that free the locks find room.

mod contended;
mod overdue;

use std::collections::BTreeMap;

use self::{
    contended::ContendedKeys,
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

/// Bytes of the writes that wait for locks in one shard. Further ones are refused as overloaded.
const BLOCKED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The requests of one replica that wait for locks.
#[derive(Debug, Default)]
pub(super) struct BlockedRequests {
    waiting: BTreeMap<LockId, Waiters>,
    count: usize,
    /// Bytes of the writes.
    bytes: usize,
    pub(super) overdue: OverdueKeys,
    contended: ContendedKeys,
}

/// The requests that wait for one lock.
#[derive(Debug, Default)]
struct Waiters {
    /// A state that is loaded again must reach this index before a missing lock means that it is gone.
    index: LogIndex,
    reads: Vec<BlockedRead>,
    writes: Vec<QueuedCommand>,
}

#[derive(Debug)]
pub(super) struct BlockedRead {
    pub(super) read: Read,
    /// The shard's revision at its first look.
    revision: Revision,
    /// The time at which the state was current; `None` if the clock has gone back since.
    as_of: Option<Time>,
}

impl BlockedRead {
    /// A further lock that hides its keys. Locks that were given after its first look don't.
    pub(super) fn next_lock(&self, state: &ShardState) -> Option<LockId> {
        lock_before(&self.read, self.revision, state)
    }

    /// The age to answer with; `None` if the read has waited for longer than its bound allows.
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

    /// Lets a read wait if it must, or refuses it if too many wait. The state was current so many microseconds ago.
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
                "too many requests wait for keys that transactions have locked",
                RETRY_SOON_MS,
            ));
        }
        Ok(())
    }

    /// Lets a write wait that has met a lock.
    ///
    /// # Errors
    /// If too many wait.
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
        // A later command of the same entry may have freed the lock. No lock has the default name.
        let waiters = self.waiters_of(lock.map(KeyLock::id).unwrap_or_default(), state);
        waiters.writes.push(QueuedCommand { waiting, command: command.clone(), durability: Durability::Sync });
        Ok(())
    }

    /// The refusal of a `Prepare` that must leave a key to others: to writers if it only reads, or to a command or an
    /// expiry that has waited longer.
    pub(super) fn refusal(&mut self, prepare: &Prepare, state: &ShardState, steady: Time) -> Option<StepAnswer> {
        let reserved = |key: &Key| {
            let of_partition = partition_head(key).and_then(|head| self.contended.reserved_micros(&head, steady));
            Some((self.contended.reserved_micros(key, steady).max(of_partition)?, key.clone()))
        };

        // Readers leave a reserved key to the writers. The answer names the longest reservation, so that one pause of
        // the coordinator covers all.
        if prepare.is_read_only
            && let Some((micros, key)) = prepare.part.keys().filter_map(reserved).max()
        {
            return Some(StepAnswer::YieldToWriters(key, micros));
        }

        // A key that a write or an expiry waits for goes to no new transaction. Otherwise a stream of transactions
        // could lock it again each time, and the write would never get its turn.
        let is_wanted = |key: &Key| {
            let waiters = state.lock_of(key).and_then(|lock| self.waiting.get(&lock.id()));
            let waiting = waiters.map_or(&[][..], |waiters| &waiters.writes);
            if self.overdue.reserves(key) || waiting.iter().any(|queued| writes(&queued.command)) {
                return true;
            }

            // Only commands that read wait for this key. They keep a writer out as well, but that counts towards a
            // reservation of the key for writers.
            let is_read = !waiting.is_empty() && self.contended.reserved_micros(key, steady).is_none();
            if is_read && !prepare.is_read_only {
                self.contended.record_blocked_writer(key, steady);
            }
            is_read
        };
        prepare.part.keys().any(is_wanted).then_some(StepAnswer::NotGranted(AbortReason::Aborted))
    }

    /// Notes the keys on which a command that writes has met the lock of a reader.
    pub(super) fn record_blocked_writer(
        &mut self,
        command: &Command,
        outcome: &CommandOutcome,
        state: &ShardState,
        steady: Time,
    ) {
        let is_blocked = match outcome {
            CommandOutcome::Stepped(stepped) => matches!(
                stepped.answer,
                StepAnswer::NotGranted(AbortReason::Aborted)
                    | StepAnswer::Decided(Decision::NotDone(AbortReason::Aborted), _)
            ),
            outcome => *outcome == CommandOutcome::Locked,
        };
        if !is_blocked || !writes(command) {
            return;
        }
        let (key, transaction) = match command {
            Command::Write(write) => (Some(&write.key), None),
            Command::Transact(transaction) => (None, Some(&**transaction)),
            Command::Step(step) => (None, step.transaction()),
            _ => return,
        };
        let keys = key.into_iter().chain(transaction.into_iter().flat_map(Transaction::keys));

        // A lock that keeps its key unchanged belongs to a transaction that only reads that key.
        for key in keys.filter(|key| state.lock_of(key).is_some_and(|lock| lock.intent == Intent::Keep)) {
            self.contended.record_blocked_writer(key, steady);
        }

        // A command on a topic waits for any lock in its partition. The head stands for all those keys.
        if let Some(command) = command.topic_command()
            && state.lock_in(&command.partition).is_some_and(|lock| lock.intent == Intent::Keep)
        {
            self.contended.record_blocked_writer(command.partition.head(), steady);
        }
    }

    /// Keeps only the reads for which `keep` says so.
    pub(super) fn retain_reads(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.waiting.values_mut().for_each(|waiters| waiters.reads.retain(|blocked| keep(&blocked.read)));
        self.recount();
    }

    /// Keeps only the writes for which `keep` says so.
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

    /// The waiters of a lock, to which the caller adds one.
    fn waiters_of(&mut self, lock: LockId, state: &ShardState) -> &mut Waiters {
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

    /// The locks that are gone, and for which requests still wait.
    pub(super) fn released_locks<'a>(&'a self, machine: &'a Machine) -> impl Iterator<Item = LockId> {
        let is_gone = |(lock, waiters): &(&LockId, &Waiters)| {
            let state = machine.state().filter(|_| !machine.is_disputed());
            state.is_some_and(|state| state.applied().0 >= waiters.index && !state.holds(**lock))
        };
        self.waiting.iter().filter(is_gone).map(|(lock, _)| *lock)
    }

    /// Takes out the reads and the writes that wait for a lock.
    pub(super) fn take(&mut self, lock: LockId) -> (Vec<BlockedRead>, Vec<QueuedCommand>) {
        let Waiters { reads, writes, .. } = self.waiting.remove(&lock).unwrap_or_default();
        self.count -= reads.len() + writes.len();
        self.bytes -= writes.iter().map(|queued| estimated_encoded_bytes(&queued.command)).sum::<usize>();
        debug_assert_eq!(self.count == 0, self.waiting.is_empty(), "the count is that of the waiters");
        (reads, writes)
    }

    /// Puts a read back that was taken out.
    pub(super) fn requeue_read(&mut self, read: BlockedRead, lock: LockId, state: &ShardState) {
        self.waiters_of(lock, state).reads.push(read);
    }

    /// Whether requests wait for locks that are gone.
    #[inline]
    pub(super) fn has_released_locks(&self, machine: &Machine) -> bool {
        self.count > 0 && self.released_locks(machine).next().is_some()
    }
}

/// Whether a command is a write, or belongs to a transaction that has one.
fn writes(command: &Command) -> bool {
    match command {
        Command::Write(_) => true,
        Command::Transact(transaction) => !transaction.is_read_only(),
        Command::Step(step) => match &**step {
            Step::Prepare(prepare) => !prepare.is_read_only,
            Step::Decide(decide) => !decide.transaction.is_read_only(),
            _ => false,
        },
        _ => false,
    }
}

/// A lock up to this revision for which a read must wait.
#[inline]
fn lock_before(read: &Read, revision: Revision, state: &ShardState) -> Option<LockId> {
    // A lock that writes nothing hides nothing. A lock that was given after the read's first look belongs to a
    // transaction that commits after the read began.
    let hides = |lock: &&KeyLock| {
        lock.intent != Intent::Keep && lock.revision <= revision && read.consistency != Consistency::Stale
    };
    let lock = match &read.target {
        Target::Key(key, _) => state.lock_of(key).filter(|lock| hides(lock) && state.owns(key)),
        Target::Page(page) => state.locks_within(&page.scan.range, page.arc).find(hides),
        Target::Changes(request) => state.locks_within(&request.range, request.arc).find(hides),
    };
    lock.map(KeyLock::id)
}
