//! A shard's lock queue: the writes and two-phase commit steps that wait at the leader for transaction locks.
//!
//! Waiters are served in order of arrival. A waiter proceeds once no lock and no earlier waiter conflicts with it, and a
//! `Prepare` that doesn't wait is refused if a waiter conflicts with it. So nobody starves. Single-shard writes and
//! [turns](AwaitTurn) take no locks, and therefore conflict only with `Prepare`s, not with each other.
//!
//! Increments with the same terms don't conflict, because they share a counter group. When one of them is first in line,
//! all others that are waiting join it. Otherwise a mix of increments and other writes would form groups of one.
//!
//! The queue looks ahead: it treats the `Prepare` and `Finish` steps that are not applied yet as if they were. A waiter
//! therefore follows the `Finish` that releases its key in the same log entry, and doesn't wait for that entry's sync.
//!
//! | what could block the queue | what ends that |
//! |---|---|
//! | a waiter whose coordinator is gone | It must be resent every [`WAIT_MICROS`], or it loses its place. |
//! | a turn whose `Decide` never comes | It expires after [`TURN_MICROS`]. |
//! | a lock whose transaction is stuck | After [`STALL_MICROS`], steps are refused instead of waiting for it, so that they release their other keys. Writes wait until their deadline, but no longer hold anyone up. |
//!
//! Invariant: the queue only delays or refuses commands before they are proposed. Safety does not depend on it, and a
//! new leader starts with an empty queue.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::overdue::{OverdueKeys, partition_head};
use crate::{
    model::{
        command::{
            Command, RangeRequirement, estimated_encoded_bytes,
            two_phase::{AbortReason, AwaitTurn, LockId, OnConflict, Prepare, Step, StepAnswer, TransactionId},
        },
        ring,
        shard_map::Arc,
        topic::Partition,
        transaction::Access,
        types::{Key, Position, RequestId, Revision, Sequence, SessionId, Time},
    },
    replica::requests::proposals::{CommandWaiter, Proposals, QueuedCommand},
    state::{ShardState, transactions::locks::KeyLock},
    turn::{
        Context,
        io::{Answer, Durability},
    },
};

/// How long a step waits before it is answered with [`StepAnswer::Queued`], in microseconds. This is well below its
/// sender's response timeout.
const WAIT_MICROS: u64 = 400_000;
/// How long a step keeps its place after [`StepAnswer::Queued`] if it is not resent, in microseconds.
const RESEND_MICROS: u64 = 200_000;
/// How long a granted turn lasts if its transaction isn't decided, in microseconds.
const TURN_MICROS: u64 = 1_000_000;
/// A lock counts as stalled after it has been held for one to two times this many microseconds.
const STALL_MICROS: u64 = 500_000;
/// Maximum number of requests that wait for one step. Beyond it, the oldest is answered with [`StepAnswer::Queued`].
const DUPLICATES_MAX: usize = 4;

/// Identifies the waiter of a transaction by the fields that its `Decide` has too.
type WaiterId = (Position, SessionId, Sequence);

/// The writes and steps that wait for transaction locks in one shard. Its times are from the node's steady clock.
#[derive(Debug, Default)]
pub(in crate::replica::requests) struct LockQueue {
    /// The waiters and granted turns, keyed by a ticket number that increases in order of arrival.
    waiters: BTreeMap<u64, Waiter>,
    last_ticket: u64,
    /// The tickets of the waiters that are steps.
    tickets: BTreeMap<WaiterId, u64>,
    /// The keys that the waiters hold back from new `Prepare`s.
    claimed: Claims,
    /// Estimated total size of the waiting commands, in bytes.
    bytes: usize,
    /// Whether something happened since the last [`Self::advance`] that may let a waiter proceed.
    has_changed: bool,
    /// Locks up to this revision are stalled.
    stalled_up_to: Revision,
    /// The shard's revision at some time. It becomes `stalled_up_to` once that time is [`STALL_MICROS`] ago.
    sample: Option<(Revision, Time)>,
}

#[derive(Debug)]
struct Waiter {
    command: Command,
    keys: Wanted,
    /// The requests to answer. A step has several if it was duplicated, and none while it is expected to be resent or
    /// its turn has been granted.
    requests: Vec<CommandWaiter>,
    /// When a step's requests are answered with [`StepAnswer::Queued`]. If it has none, when it leaves the queue.
    due: Time,
    has_turn: bool,
    /// Whether this is a `Prepare` that requires an outdated revision, and will therefore lock nothing.
    is_stale: bool,
    /// The latest transaction with one of the same range requirements whose `Prepare` was proposed while this one waited.
    follows: Option<TransactionId>,
}

impl Waiter {
    fn prepare(&self) -> Option<&Prepare> {
        let Command::Step(step) = &self.command else { return None };
        if let Step::Prepare(prepare) = &**step { Some(prepare) } else { None }
    }

    fn owner(&self) -> Option<&TransactionId> {
        owner_of(&self.command)
    }

    /// Lets the coordinator of an increment continue without waiting for the step's sync. A group lasts as long as its
    /// slowest member, so each further counter would otherwise add a sync to every group. A step with requirements is
    /// too likely to fail.
    fn report_admission(&self, cx: &mut Context<'_>) {
        let has_counter = self.keys.keys.iter().any(|(_, access)| matches!(access, Access::Add(_)));
        if has_counter && self.prepare().is_some_and(|it| it.part.requirements.is_empty() && it.part.ranges.is_empty())
        {
            // Only the node's own requests may get two replies.
            for waiting in self.requests.iter().filter(|waiting| waiting.request.is_of_node()) {
                cx.reply(waiting.request, Ok(Answer::Stepped(Box::new(StepAnswer::Admitted))));
            }
        }
    }
}

/// The keys and ranges that one command uses. Ranges are only read.
#[derive(Debug)]
struct Wanted {
    keys: Vec<(Key, Access)>,
    ranges: Vec<RangeRequirement>,
}

/// The keys and ranges that several commands use.
#[derive(Debug, Default)]
struct Claims {
    /// The strongest access to each key.
    keys: BTreeMap<Key, Access>,
    /// The upper bound of the widest range that starts at each key.
    ranges: BTreeMap<Key, Bytes>,
}

impl Claims {
    fn add(&mut self, wanted: &Wanted) {
        for (key, access) in &wanted.keys {
            self.keys.entry(key.clone()).and_modify(|held| *held = held.and(*access)).or_insert(*access);
        }
        for range in &wanted.ranges {
            let end = self.ranges.entry(range.from.clone()).or_default();
            *end = end.clone().max(range.to.clone());
        }
    }

    /// Returns a key of `wanted`, or the lower bound of one of its ranges, that conflicts with a claim.
    fn conflict<'a>(&self, wanted: &'a Wanted) -> Option<&'a Key> {
        self.conflict_outside(&Self::default(), wanted)
    }

    /// Like [`Self::conflict`], but ignores the counters whose increments can join those in `groups`.
    fn conflict_outside<'a>(&self, groups: &Self, wanted: &'a Wanted) -> Option<&'a Key> {
        let conflicts = |(key, access): &&(Key, Access)| {
            !matches!(groups.combined(key, *access), Some(Access::Add(_)))
                && (self.combined(key, *access) == Some(Access::Write)
                    || (*access != Access::Read && self.has_range_around(key)))
        };
        let has_write = |range: &&RangeRequirement| {
            let mut within = self.keys.range(&range.from..).take_while(|(key, _)| range.contains(key));
            within.any(|(_, access)| *access != Access::Read)
        };
        let on_key = wanted.keys.iter().find(conflicts).map(|(key, _)| key);
        on_key.or_else(|| wanted.ranges.iter().find(has_write).map(|range| &range.from))
    }

    fn has_range_around(&self, key: &Key) -> bool {
        // All keys between a range's lower bound and one of its keys have the same hash tag.
        let has_same_tag = |from: &Key| ring::hash_tag(from.as_bytes()) == ring::hash_tag(key.as_bytes());
        let below = self.ranges.range::<Key, _>(..=key).rev();
        below.take_while(|(from, _)| has_same_tag(from)).any(|(_, end)| key.as_bytes() < end)
    }

    fn combined(&self, key: &Key, access: Access) -> Option<Access> {
        self.keys.get(key).map(|held| held.and(access))
    }
}

/// The locks that a shard will have once all queued and proposed commands are applied, if all `Prepare`s succeed.
struct ExpectedLocks<'a> {
    state: &'a ShardState,
    overdue: &'a OverdueKeys,
    released: BTreeSet<LockId>,
    /// The counters whose groups are losing members, each with a member that remains.
    closing: BTreeMap<&'a Key, Option<&'a KeyLock>>,
    requested: Claims,
    requested_by: BTreeSet<TransactionId>,
}

impl<'a> ExpectedLocks<'a> {
    fn new(state: &'a ShardState, overdue: &'a OverdueKeys, proposals: &Proposals) -> Self {
        let mut expected = Self {
            state,
            overdue,
            released: BTreeSet::new(),
            closing: BTreeMap::new(),
            requested: Claims::default(),
            requested_by: BTreeSet::new(),
        };
        for step in proposals.unapplied_steps() {
            match step {
                Step::Prepare(prepare) => {
                    expected.requested.add(&keys_to_lock(prepare));
                    expected.requested_by.insert(prepare.owner);
                }
                Step::Finish(locks) => locks.iter().for_each(|(lock, _)| expected.release(*lock)),
                _ => {}
            }
        }
        for (key, member) in &mut expected.closing {
            *member = state.conflicting_locks(key, Access::Write).find(|lock| !expected.released.contains(&lock.id()));
            expected.released.extend(state.lock_of(key).filter(|_| member.is_none()).map(KeyLock::id));
        }
        expected
    }

    fn release(&mut self, lock: LockId) {
        self.released.insert(lock);
        let Some(key) = self.state.counter_of(lock) else { return };
        // The increments that come before the first `Finish` are members of the group that it closes.
        if self.closing.insert(key, None).is_none() {
            self.requested.keys.entry(key.clone()).and_modify(|access| *access = Access::Write);
        }
    }

    /// Returns whether the waiter's `access` can join the counter group on `key`. A turn can even join a closed group.
    fn may_join(&self, waiter: &Waiter, key: &Key, access: Access) -> bool {
        let Access::Add(addition) = access else { return false };
        self.state.counter_group(key).is_some_and(|group| {
            let is_open = !group.is_closed && !self.closing.contains_key(key);
            group.admits(addition) && (is_open || waiter.prepare().is_none())
        })
    }

    /// Returns the oldest among the first conflicting locks of each of the waiter's keys.
    fn blocking_lock(&self, waiter: &Waiter) -> Option<&'a KeyLock> {
        let lock_on = |(key, access): &(Key, Access)| {
            // A topic command names only its partition's head key, but may touch any key in the partition.
            let partition = Partition::of_head(key.as_bytes().clone()).filter(|_| *access == Access::Write);
            let in_partition = partition.filter(|_| waiter.prepare().is_none()).and_then(|it| self.state.lock_in(&it));
            let on_key = || match self.closing.get(key) {
                _ if self.may_join(waiter, key, *access) => None,
                Some(member) => *member,
                None => self.state.conflicting_locks(key, *access).find(|lock| !self.released.contains(&lock.id())),
            };
            // After a split, the parent keeps the child's locks for a while, but never releases them.
            in_partition.or_else(on_key).filter(|lock| self.state.owns(&lock.key))
        };
        let lock_in = |required: &RangeRequirement| {
            let range = required.range();
            self.state.write_locks_within(&range, Arc::RING).find(|lock| !self.released.contains(&lock.id()))
        };
        let in_ranges = waiter.keys.ranges.iter().filter_map(lock_in);
        waiter.keys.keys.iter().filter_map(lock_on).chain(in_ranges).min_by_key(|lock| lock.revision)
    }

    /// Returns whether the waiter conflicts with an unapplied `Prepare`, or would delay an overdue expiry.
    fn is_delayed(&self, waiter: &Waiter) -> bool {
        self.requested.conflict(&waiter.keys).is_some()
            || waiter.prepare().is_some_and(|prepare| self.overdue.reserved_key(&prepare.part).is_some())
    }

    /// Returns whether `prepare` repeats a step that was already admitted. It must not wait, because the other waiters
    /// may be waiting for its locks.
    fn is_repeated(&self, prepare: &Prepare) -> bool {
        self.requested_by.contains(&prepare.owner)
            || prepare.part.keys().any(|key| self.state.is_locked_by(key, &prepare.owner))
    }
}

impl LockQueue {
    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether [`Self::advance`] has work to do.
    pub(super) fn needs_advance(&self) -> bool {
        self.has_changed && !self.waiters.is_empty()
    }

    /// Records that the shard's locks may have changed.
    pub(in crate::replica::requests) fn record_change(&mut self) {
        self.has_changed = true;
    }

    /// Returns a key of `prepare` that an earlier request is waiting for, or has the turn on.
    pub(super) fn claimed_key(&self, prepare: &Prepare) -> Option<Key> {
        if self.waiters.is_empty() {
            return None;
        }
        let claimed = self.claimed.conflict(&keys_to_lock(prepare))?.clone();

        // A transaction only waits in line if one of its own keys is hot, so don't name the head of that key's partition.
        let in_partition = prepare.part.keys().find(|key| partition_head(key).as_ref() == Some(&claimed));
        Some(in_partition.cloned().unwrap_or(claimed))
    }

    /// Returns whether `prepare` is a copy of a step that has its locks, or is about to get them.
    pub(super) fn is_repeated(prepare: &Prepare, state: &ShardState, proposals: &Proposals) -> bool {
        proposals.unapplied_steps().any(|step| matches!(step, Step::Prepare(other) if other.owner == prepare.owner))
            || prepare.part.keys().any(|key| state.is_locked_by(key, &prepare.owner))
    }

    /// Appends a write that hit a lock, or a step that [may wait](Step::may_wait) and that [`Self::rejoin`] didn't find.
    pub(super) fn join(&mut self, waiting: CommandWaiter, command: Command, steady: Time) {
        if self.waiters.is_empty() {
            self.claimed = Claims::default();
        }
        self.last_ticket += 1;
        self.tickets.extend(owner_of(&command).map(|owner| (id_of(owner), self.last_ticket)));
        self.bytes += estimated_encoded_bytes(&command);
        self.has_changed = true;

        let keys = keys_of(&command);
        self.claimed.add(&keys);
        let due = steady.plus_micros(WAIT_MICROS);
        let waiter =
            Waiter { command, keys, requests: vec![waiting], due, has_turn: false, is_stale: false, follows: None };
        self.waiters.insert(self.last_ticket, waiter);
    }

    /// Attaches a resent or duplicated step to its transaction's place in the queue. Returns the request if there is no
    /// such place. A second place would be granted after the transaction has ended, and leave an abandoned lock.
    pub(super) fn rejoin(
        &mut self,
        waiting: CommandWaiter,
        command: &Command,
        cx: &mut Context<'_>,
    ) -> Option<CommandWaiter> {
        let Some(&ticket) = owner_of(command).and_then(|owner| self.tickets.get(&id_of(owner))) else {
            return Some(waiting);
        };
        let Some(waiter) = self.waiters.get_mut(&ticket).filter(|waiter| waiter.command == *command) else {
            // A split has changed the step's keys, or a client has used a sequence number twice.
            self.refuse(ticket, None, cx);
            return Some(waiting);
        };

        if waiter.has_turn {
            answer([waiting], &StepAnswer::Done, cx);
            return None;
        }
        if waiter.requests.is_empty() {
            waiter.due = cx.steady.plus_micros(WAIT_MICROS);
        } else if waiter.requests.len() == DUPLICATES_MAX {
            answer([waiter.requests.remove(0)], &StepAnswer::Queued, cx);
        }
        waiter.requests.push(waiting);
        self.has_changed = true;
        None
    }

    /// Records that `step` is about to be proposed. A `Finish` releases locks, and a `Decide` or `Resolve` ends its
    /// transaction's turn.
    pub(super) fn record_step(&mut self, step: &Step) {
        if self.waiters.is_empty() {
            return;
        }
        let id = match step {
            Step::Decide(decide) => (decide.transaction.position(), decide.stamp.session, decide.stamp.sequence),
            Step::Resolve(resolve) => id_of(&resolve.owner),
            _ => return self.has_changed |= matches!(step, Step::Finish(_)),
        };
        if let Some(&ticket) = self.tickets.get(&id).filter(|ticket| self.waiters[ticket].requests.is_empty()) {
            self.remove(ticket);
        }
    }

    /// Records that `key` is at revision `current`. The `Prepare`s that require another revision then fail together. If
    /// they did so one at a time, each commit would cost a sync for every waiter.
    pub(super) fn record_revision(&mut self, key: &Key, current: Revision) {
        let is_outdated = |(required, revision): &(Key, Revision)| required == key && *revision != current;
        for waiter in self.waiters.values_mut() {
            waiter.is_stale |= waiter.prepare().is_some_and(|it| it.part.requirements.iter().any(is_outdated));
        }
    }

    /// Fails the `Prepare`s that have the same range requirement that just failed for `owner`. Otherwise each of them
    /// would lock the range in turn, only to find the same. Those that arrived after the range may have been locked
    /// stay, because this replica doesn't know whether its state is current.
    pub(in crate::replica::requests) fn record_unmet_range(
        &mut self,
        owner: &TransactionId,
        unmet: &RangeRequirement,
        cx: &mut Context<'_>,
    ) {
        let failed = self.waiters.iter().filter_map(|(ticket, waiter)| {
            let part = &waiter.prepare().filter(|_| waiter.follows == Some(*owner))?.part;
            Some((*ticket, part.requirements.len() + part.ranges.iter().position(|range| range == unmet)?))
        });
        for (ticket, requirement) in failed.collect::<Vec<_>>() {
            let reason = AbortReason::Unmet { requirement, current: Revision(0) };
            answer(self.remove(ticket).requests, &StepAnswer::NotGranted(reason), cx);
        }
    }

    /// Moves the waiters that may proceed to `proposals`, grants turns, and refuses the steps that wait for stalled
    /// locks.
    pub(super) fn advance(
        &mut self,
        state: &ShardState,
        overdue: &OverdueKeys,
        proposals: &mut Proposals,
        cx: &mut Context<'_>,
    ) {
        if self.sample.is_none_or(|(_, at)| at.plus_micros(STALL_MICROS) <= cx.steady) {
            let older = self.sample.replace((state.revision(), cx.steady));
            self.stalled_up_to = older.map_or(Revision(0), |(revision, _)| revision);
        }
        let mut expected = ExpectedLocks::new(state, overdue, proposals);

        // These steps take no new locks, so they may pass the others.
        let passes = |waiter: &Waiter| {
            waiter.prepare().is_some_and(|prepare| expected.is_repeated(prepare))
                || (waiter.is_stale && expected.blocking_lock(waiter).is_none() && !expected.is_delayed(waiter))
        };
        let passing: Vec<_> = self.waiters.iter().filter(|(_, waiter)| passes(waiter)).map(|(at, _)| *at).collect();
        passing.into_iter().for_each(|ticket| self.propose(ticket, proposals));

        let (mut by_prepares, mut by_all) = (Claims::default(), Claims::default());
        let mut admitted = Claims::default();
        for ticket in self.waiters.keys().copied().collect::<Vec<_>>() {
            let waiter = self.waiters.get_mut(&ticket).expect("only earlier waiters were removed");
            let lock = if waiter.has_turn { None } else { expected.blocking_lock(waiter) };
            if let Some(lock) = lock.filter(|lock| lock.revision <= self.stalled_up_to) {
                if waiter.owner().is_some() {
                    point!(WaiterMetAStalledLock);
                    self.refuse(ticket, Some(&lock.key), cx);
                }
                continue;
            }

            let ahead = if waiter.prepare().is_some() { &by_all } else { &by_prepares };
            let is_behind = ahead.conflict_outside(&admitted, &waiter.keys).is_some();
            let is_blocked = lock.is_some() || expected.is_delayed(waiter) || is_behind;
            point!(StepWaitedInLine if is_blocked && waiter.owner().is_some());
            if is_blocked || waiter.requests.is_empty() {
                by_all.add(&waiter.keys);
                if waiter.prepare().is_some() {
                    by_prepares.add(&waiter.keys);
                }
            } else if waiter.prepare().is_some() {
                expected.requested.add(&waiter.keys);
                admitted.add(&waiter.keys);
                waiter.report_admission(cx);
                self.propose(ticket, proposals);
            } else if waiter.owner().is_some() {
                answer(waiter.requests.drain(..), &StepAnswer::Done, cx);
                waiter.has_turn = true;
                waiter.due = cx.steady.plus_micros(TURN_MICROS);
                by_all.add(&waiter.keys);
            } else {
                self.propose(ticket, proposals);
            }
        }
        self.claimed = by_all;
        self.has_changed = false;
    }

    /// Answers the steps that have waited for [`WAIT_MICROS`], and removes abandoned steps and turns.
    pub(in crate::replica::requests) fn tick(&mut self, cx: &mut Context<'_>) {
        self.has_changed = true;
        for ticket in self.tickets.values().copied().collect::<Vec<_>>() {
            let Some(waiter) = self.waiters.get_mut(&ticket).filter(|waiter| waiter.due <= cx.steady) else { continue };
            if waiter.requests.is_empty() {
                self.remove(ticket);
            } else {
                answer(waiter.requests.drain(..), &StepAnswer::Queued, cx);
                waiter.due = cx.steady.plus_micros(RESEND_MICROS);
            }
        }
    }

    /// Removes the requests for which `keep` returns false, and the waiters that thereby lose their last request.
    pub(in crate::replica::requests) fn retain(&mut self, mut keep: impl FnMut(&CommandWaiter) -> bool) {
        let emptied = self.waiters.iter_mut().filter_map(|(ticket, waiter)| {
            let had_requests = !waiter.requests.is_empty();
            waiter.requests.retain(&mut keep);
            (had_requests && waiter.requests.is_empty()).then_some(*ticket)
        });
        for ticket in emptied.collect::<Vec<_>>() {
            self.remove(ticket);
        }
    }

    /// Empties the queue, and returns the requests that the caller must answer.
    pub(in crate::replica::requests) fn take_all(&mut self) -> impl Iterator<Item = RequestId> + use<> {
        std::mem::take(self).waiters.into_values().flat_map(|waiter| waiter.requests).map(|waiting| waiting.request)
    }

    pub(super) fn clock_went_back(&mut self, micros: u64) {
        for waiting in self.waiters.values_mut().flat_map(|waiter| &mut waiter.requests) {
            waiting.deadline = waiting.deadline.minus_micros(micros);
        }
    }

    fn remove(&mut self, ticket: u64) -> Waiter {
        let waiter = self.waiters.remove(&ticket).expect("the ticket belongs to a waiter");
        waiter.owner().and_then(|owner| self.tickets.remove(&id_of(owner)));
        self.bytes -= estimated_encoded_bytes(&waiter.command);
        self.has_changed = true;
        waiter
    }

    /// Queues the waiter's command once for each of its requests. Steps are idempotent, and a write has one request.
    fn propose(&mut self, ticket: u64, proposals: &mut Proposals) {
        let Waiter { command, requests, keys, .. } = self.remove(ticket);
        for range in &keys.ranges {
            let alike = self.waiters.values_mut().filter(|waiter| waiter.keys.ranges.contains(range));
            alike.for_each(|waiter| waiter.follows = owner_of(&command).copied());
        }
        for waiting in requests {
            proposals.queue(QueuedCommand { waiting, command: command.clone(), durability: Durability::Sync });
        }
    }

    /// Removes a step, and fails its requests. `key` is the contended key, if there is one.
    fn refuse(&mut self, ticket: u64, key: Option<&Key>, cx: &mut Context<'_>) {
        let refusal = key.cloned().map_or(StepAnswer::NotGranted(AbortReason::Aborted), StepAnswer::Contended);
        answer(self.remove(ticket).requests, &refusal, cx);
    }
}

fn answer(requests: impl IntoIterator<Item = CommandWaiter>, answer: &StepAnswer, cx: &mut Context<'_>) {
    for waiting in requests {
        cx.reply(waiting.request, Ok(Answer::Stepped(Box::new(answer.clone()))));
    }
}

fn id_of(owner: &TransactionId) -> WaiterId {
    (owner.primary, owner.session, owner.sequence)
}

/// Returns the transaction of a step that can wait, or `None` for a single-shard write.
fn owner_of(command: &Command) -> Option<&TransactionId> {
    let Command::Step(step) = command else { return None };
    match &**step {
        Step::Prepare(Prepare { owner, .. }) | Step::AwaitTurn(AwaitTurn { owner, .. }) => Some(owner),
        _ => None,
    }
}

fn keys_of(command: &Command) -> Wanted {
    let keys = match command {
        Command::Write(write) => vec![(write.key.clone(), Access::Write)],
        Command::Transact(transaction) | Command::Restore(_, transaction) => {
            transaction.accesses().map(|(key, access)| (key.clone(), access)).collect()
        }
        Command::Step(step) => match &**step {
            Step::Prepare(prepare) => return keys_to_lock(prepare),
            Step::AwaitTurn(turn) => turn.keys.clone(),
            _ => Vec::new(),
        },
        _ => Vec::new(),
    };
    Wanted { keys, ranges: Vec::new() }
}

/// Returns the keys that `prepare` locks. A lock in a topic partition blocks all commands on that partition, so it also
/// counts as a read of the partition's head key.
fn keys_to_lock(prepare: &Prepare) -> Wanted {
    let heads = prepare.part.keys().filter_map(partition_head).map(|head| (head, Access::Read));
    let exclusive = |access| if access == Access::Read { access } else { Access::Write };
    let is_shared = prepare.on_conflict == OnConflict::Wait;
    let keys =
        prepare.part.shared_accesses().map(|(key, it)| (key.clone(), if is_shared { it } else { exclusive(it) }));
    Wanted { keys: keys.chain(heads).collect(), ranges: prepare.part.ranges.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::command::Transaction;

    #[test]
    fn a_prepare_that_meets_a_claimed_partition_is_told_one_of_its_own_keys() {
        let key = Key::new("topics/jobs/{jobs/0}m/1").unwrap();
        let head = partition_head(&key).unwrap();
        let owner = TransactionId {
            primary: Position(0),
            session: SessionId::default(),
            sequence: Sequence(1),
            digest: Default::default(),
            user: Default::default(),
        };
        let waiting = CommandWaiter { request: RequestId(1), deadline: Time(0), answered: false };
        let mut queue = LockQueue::default();
        let turn = Step::AwaitTurn(AwaitTurn { owner, keys: vec![(head, Access::Write)] });
        queue.join(waiting, Command::Step(Box::new(turn)), Time(0));

        let part = Transaction { reads: vec![key.clone()], ..Transaction::default() };
        let prepare = Prepare { owner, part, read_bytes_max: 0, on_conflict: OnConflict::Refuse };
        assert_eq!(queue.claimed_key(&prepare), Some(key));
    }
}
