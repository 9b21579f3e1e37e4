//! Reads and writes that are blocked on a lock held by a cross-shard transaction.
//!
//! The write behind a lock may already be committed, in which case the key's stored entry is outdated. A read with a
//! freshness guarantee therefore waits until the lock is released. It ignores locks granted after its first attempt:
//! those transactions commit after the read started, and the entry was current until then. A continuous stream of
//! transactions therefore can't starve a read.
//!
//! A write that hits a lock when it is applied has no effect, and joins the shard's lock [`queue`], like the steps of
//! transactions that wait for their keys. No transaction may lock a key that is [`overdue`] for expiry.
//!
//! Invariant: blocked requests use at most half of a shard's request limit, so that there is always capacity for the
//! steps that release the locks.
//!
//! A blocked read doesn't ask the transaction's primary shard for the outcome. Its wait usually lasts for one disk
//! sync, but takes more than a second if the coordinator's node crashed.

mod overdue;
mod queue;

use std::collections::BTreeMap;

use self::{overdue::OverdueKeys, queue::LockQueue};
use super::{
    proposals::{CommandWaiter, Proposals, QueuedCommand},
    reads::{Read, Target},
};
use crate::{
    model::{
        command::{
            Command, estimated_encoded_bytes,
            two_phase::{AbortReason, LockId, Prepare, Step, StepAnswer},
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
        io::{Answer, Consistency, Durability},
        settings::Settings,
    },
};

/// Maximum total size in bytes of the commands in one shard's lock queue. Additional ones are rejected as overloaded.
const BLOCKED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The requests of one replica that are blocked on transaction locks.
#[derive(Debug, Default)]
pub(super) struct BlockedRequests {
    /// The blocked reads, by the write lock that they are waiting for.
    waiting: BTreeMap<LockId, Waiters>,
    read_count: usize,
    pub(super) queue: LockQueue,
    pub(super) overdue: OverdueKeys,
}

/// The reads that are blocked on one write lock.
#[derive(Debug, Default)]
struct Waiters {
    /// The replica's applied index when a request last blocked on the lock. The lock only counts as released if it is
    /// absent from a state that has reached this index. A state reloaded from an older checkpoint may simply predate
    /// the lock.
    index: LogIndex,
    reads: Vec<BlockedRead>,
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
    pub(super) fn next_lock(&self, state: &ShardState) -> Option<LockId> {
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
        self.read_count + self.queue.len()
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
        self.queue_read(BlockedRead { read: read.clone(), revision: state.revision(), as_of }, lock, state);
        true
    }

    fn check_capacity(&self, bytes: usize, settings: &Settings) -> Result<(), Error> {
        debug_assert!(self.len() <= settings.waiting_requests_max / 2, "the steps that free locks always find room");
        if self.len() >= settings.waiting_requests_max / 2 || self.queue.bytes() + bytes > BLOCKED_BYTES_MAX {
            return Err(Error::overloaded(
                "too many requests are waiting for keys that transactions have locked",
                RETRY_SOON_MS,
            ));
        }
        Ok(())
    }

    /// Adds a command to the lock queue, or rejects it if too many requests are already blocked.
    pub(super) fn queue_command(&mut self, waiting: CommandWaiter, command: Command, cx: &mut Context<'_>) {
        match self.check_capacity(estimated_encoded_bytes(&command), cx.settings) {
            Ok(()) => self.queue.join(waiting, command, cx.steady),
            Err(error) => cx.reply(waiting.request, Err(error)),
        }
    }

    /// Passes a two-phase commit step to the lock queue if it may wait, and otherwise to `proposals`. A `Prepare` that
    /// can't wait is refused if it would pass a waiting request or delay an overdue expiry, unless it already has its locks.
    pub(super) fn admit_step(
        &mut self,
        waiting: CommandWaiter,
        step: Box<Step>,
        machine: &Machine,
        proposals: &mut Proposals,
        cx: &mut Context<'_>,
    ) {
        if step.may_wait() {
            let command = Command::Step(step);
            if let Some(waiting) = self.queue.rejoin(waiting, &command, cx) {
                self.queue_command(waiting, command, cx);
            }
            return;
        }
        if let Step::Prepare(prepare) = &*step
            && let Some(key) = self.awaited_key(prepare)
            && !usable_state(machine).is_some_and(|state| LockQueue::is_repeated(prepare, state, proposals))
        {
            point!(PrepareMetAWaiter);
            return cx.reply(waiting.request, Ok(Answer::Stepped(Box::new(StepAnswer::Contended(key)))));
        }
        self.queue.record_step(&step);
        proposals.queue(QueuedCommand { waiting, command: Command::Step(step), durability: Durability::Sync });
    }

    fn awaited_key(&self, prepare: &Prepare) -> Option<Key> {
        let overdue = || self.overdue.reserved_key(&prepare.part).cloned();
        self.queue.claimed_key(prepare).or_else(overdue)
    }

    /// Handles the `answer` of an applied `Prepare` step. If a lock stopped the step, changes the answer to name the key.
    pub(super) fn record_prepare(&mut self, prepare: &Prepare, answer: &mut StepAnswer, state: &ShardState) {
        let part = &prepare.part;
        match *answer {
            StepAnswer::NotGranted(AbortReason::Unmet { requirement, current }) => {
                part.requirements.get(requirement).inspect(|(key, _)| self.queue.record_revision(key, current));
            }
            StepAnswer::NotGranted(AbortReason::Aborted) => {
                // A later command in the same entry may have released the lock. Any key makes the retry wait here.
                let locked =
                    part.accesses().find(|(key, access)| state.conflicting_locks(key, *access).next().is_some());
                if let Some((key, _)) = locked.or_else(|| part.accesses().next()) {
                    *answer = StepAnswer::Contended(key.clone());
                }
            }
            _ => {}
        }
    }

    /// Lets the commands in the lock queue proceed if they can.
    pub(super) fn advance_queue(&mut self, machine: &Machine, proposals: &mut Proposals, cx: &mut Context<'_>) {
        if let Some(state) = usable_state(machine).filter(|_| self.queue.needs_advance()) {
            self.queue.advance(state, &self.overdue, proposals, cx);
        }
    }

    /// Retains only the blocked reads for which `keep` returns true.
    pub(super) fn retain_reads(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.waiting.values_mut().for_each(|waiters| waiters.reads.retain(|blocked| keep(&blocked.read)));
        self.waiting.retain(|_, waiters| !waiters.reads.is_empty());
        self.read_count = self.waiting.values().map(|waiters| waiters.reads.len()).sum();
    }

    pub(super) fn clock_went_back(&mut self, micros: u64) {
        for blocked in self.waiting.values_mut().flat_map(|waiters| &mut waiters.reads) {
            blocked.read.deadline = blocked.read.deadline.minus_micros(micros);
            blocked.as_of = None;
        }
        self.queue.clock_went_back(micros);
    }

    /// Returns the locks that have been released but still have reads waiting for them.
    pub(super) fn released_locks<'a>(&'a self, machine: &'a Machine) -> impl Iterator<Item = LockId> {
        let is_gone = |(lock, waiters): &(&LockId, &Waiters)| {
            usable_state(machine).is_some_and(|state| state.applied().0 >= waiters.index && !state.holds(**lock))
        };
        self.waiting.iter().filter(is_gone).map(|(lock, _)| *lock)
    }

    /// Removes and returns the reads that are blocked on `lock`.
    pub(super) fn take_reads(&mut self, lock: LockId) -> Vec<BlockedRead> {
        let reads = self.waiting.remove(&lock).unwrap_or_default().reads;
        self.read_count -= reads.len();
        debug_assert_eq!(self.read_count == 0, self.waiting.is_empty(), "the count is that of the waiters");
        reads
    }

    /// Puts a read on the wait list for `lock`.
    pub(super) fn queue_read(&mut self, read: BlockedRead, lock: LockId, state: &ShardState) {
        self.read_count += 1;
        let waiters = self.waiting.entry(lock).or_default();
        waiters.index = waiters.index.max(state.applied().0);
        waiters.reads.push(read);
    }

    /// Returns whether any blocked request may be able to proceed.
    #[inline]
    pub(super) fn can_unblock(&self, machine: &Machine) -> bool {
        (self.queue.needs_advance() && usable_state(machine).is_some())
            || (self.read_count > 0 && self.released_locks(machine).next().is_some())
    }
}

fn usable_state(machine: &Machine) -> Option<&ShardState> {
    machine.state().filter(|_| !machine.is_disputed())
}

/// Returns a lock that `read` has to wait for, considering only locks granted at or before `revision`.
#[inline]
fn lock_before(read: &Read, revision: Revision, state: &ShardState) -> Option<LockId> {
    // A read lock doesn't hide a newer value. A lock granted after the read's first attempt belongs to a transaction
    // that commits after the read started.
    let hides = |lock: &&KeyLock| {
        lock.intent != Intent::Keep && lock.revision <= revision && read.consistency != Consistency::Stale
    };
    let lock = match &read.target {
        Target::Key(key, _) => state.lock_of(key).filter(|lock| hides(lock) && state.owns(key)),
        Target::Page(page) => state.write_locks_within(&page.scan.range, page.arc).find(hides),
        Target::Changes(request) => state.write_locks_within(&request.range, request.arc).find(hides),
        Target::Check(_) => None,
    };
    lock.map(KeyLock::id)
}
