//! Long polls by topic consumers and subscribers, which wait for messages on the shard's leader.
//!
//! The leader rechecks a partition after applying a command or expiry that affects it, and when a delivery becomes due.
//! It wakes consumers in arrival order, and only as many as there are messages for. A woken consumer may have exited,
//! so if no claim arrives for a whole tick, the leader wakes all of them.
//!
//! A subscriber's response can include a small [`Tail`] of messages. This needs no ReadIndex round, because applied
//! messages are committed, and the response doesn't claim that there are no later ones.
//!
//! The leader only wakes a subscriber, which then makes linearizable gets, if the new messages are too many or too
//! large, if one of them is gone, or if the subscriber's topic id or previous message doesn't match. It does the same
//! if a record is locked or not in memory, or if a split moved the partition.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{
    backups::check_open,
    refusals::{check_leading, check_row},
};
use crate::{
    model::{
        command::Command,
        error::{Error, RETRY_MUCH_LATER_MS},
        topic::{Awaited, Partition, TopicAction, WAIT_MILLIS_MAX, Wait},
        types::{LogTime, RequestId, Time},
    },
    replica::{consensus::Consensus, machine::Machine},
    state::Tree,
    storage::disk::StoreError,
    topics::{Moment, Tail},
    turn::{
        Context,
        fetch::{FetchNumber, FetchPurpose, KEY_MISSES_MAX},
        io::Answer,
    },
};

/// Maximum number of consecutive cache misses while checking a topic partition for messages. After that, the waiting
/// clients are woken without the check. The factor is 3 because a check reads three records: two with the partition's
/// metadata, and one for the consumer group.
const MISSES_MAX: u8 = 3 * KEY_MISSES_MAX;

/// Maximum total bytes of newly published messages to include in the responses to a partition's waiting subscribers,
/// counting one copy per subscriber. Above this, the subscribers are only woken, and read the messages themselves at
/// the pace of their connections.
const FAN_OUT_BYTES_MAX: usize = 1024 * 1024;

/// The topic consumers and subscribers that are waiting for messages on one replica.
#[derive(Debug, Default)]
pub(super) struct TopicWaits {
    /// The wait queues of each topic partition. Each queue is keyed by the topic id and by what its clients are waiting
    /// for: a given offset, or any message for a given consumer group.
    queues: BTreeMap<Partition, BTreeMap<(u64, Awaited), WaitQueue>>,
    /// The partitions that need to be rechecked for available messages.
    changed: BTreeSet<Partition>,
    fetching: BTreeMap<FetchNumber, Partition>,
    count: usize,
}

/// The consumers or subscribers that are waiting for the same messages, in arrival order.
#[derive(Debug, Default)]
struct WaitQueue {
    waiters: VecDeque<Waiter>,
    /// Number of available messages that are reserved for consumers that were woken but have not claimed them yet.
    expected_claims: u64,
    /// Number of consecutive ticks for which messages have been reserved for woken consumers without any of those
    /// consumers claiming them.
    unclaimed_ticks: u8,
    next_due: Option<LogTime>,
    fetch: Option<FetchNumber>,
    misses: u8,
}

#[derive(Debug)]
struct Waiter {
    request: RequestId,
    count: u32,
    last_hash: Option<u64>,
    /// When the long poll times out, on the node's steady (monotonic) clock.
    until: Time,
}

impl TopicWaits {
    /// Checks that this replica can accept a wait for topic messages. Waits have their own limit, so that they can't
    /// crowd out writes.
    pub(super) fn check(
        &self,
        wait: &Wait,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        if self.count >= cx.settings.waiting_requests_max {
            return Err(Error::overloaded(
                "too many consumers and subscribers are waiting on this shard",
                RETRY_MUCH_LATER_MS,
            ));
        }
        machine.state().map_or(Ok(()), |state| check_row(state, wait.partition.head(), consensus, cx))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn queue(&mut self, request: RequestId, deadline: Time, wait: Wait, cx: &Context<'_>) {
        let until =
            cx.steady.plus_micros((1_000 * wait.millis.min(WAIT_MILLIS_MAX)).min(deadline.micros_since(cx.now)));
        self.changed.insert(wait.partition.clone());
        let wait_queue =
            self.queues.entry(wait.partition).or_default().entry((wait.topic_id, wait.awaited)).or_default();
        wait_queue.waiters.push_back(Waiter { request, count: wait.count.max(1), last_hash: wait.last_hash, until });
        self.count += 1;
    }

    /// Marks the partitions affected by newly applied commands for a recheck.
    #[inline(never)]
    pub(super) fn record_applied(&mut self, commands: &[Command]) {
        // A split may have moved any of the partitions to the child shard.
        if commands.iter().any(|command| matches!(command, Command::Split(_))) {
            self.changed.extend(self.queues.keys().cloned());
        }

        // An expired timer appends a delayed message, or makes a retry available.
        let due = commands.iter().flat_map(|command| if let Command::Expire(due) = command { &due[..] } else { &[] });
        let expired = due.filter_map(|(_, key)| Some(Partition::of_key(key.as_bytes())?.0));
        self.changed.extend(expired.filter(|partition| self.queues.contains_key(partition)));

        for command in commands.iter().filter_map(Command::topic_command) {
            let Some(wait_queues) = self.queues.get_mut(&command.partition) else { continue };
            self.changed.insert(command.partition.clone());
            if let TopicAction::Claim { group, count, .. } = &command.action
                && let Some(wait_queue) = wait_queues.get_mut(&(command.topic_id, Awaited::Claimable(group.clone())))
            {
                // A woken consumer made its claim, so those messages are no longer reserved for it.
                wait_queue.expected_claims = wait_queue.expected_claims.saturating_sub((*count).into());
                wait_queue.unclaimed_ticks = 0;
            }
        }
    }

    /// Handles a completed disk fetch. Returns whether the fetch was for a topic wait.
    pub(super) fn fetched(&mut self, number: FetchNumber) -> bool {
        self.fetching.remove(&number).map(|partition| self.changed.insert(partition)).is_some()
    }

    /// Responds to the long polls that have timed out, and flags the topic partitions that must be checked for messages
    /// again. Called on every tick.
    pub(super) fn tick(&mut self, machine: &Machine, cx: &mut Context<'_>) {
        let now = machine.time(cx);
        for (partition, wait_queues) in &mut self.queues {
            for wait_queue in wait_queues.values_mut() {
                self.count -= wait_queue.waiters.len();
                wait_queue.waiters.retain(|waiter| {
                    let is_over = waiter.until <= cx.steady;
                    is_over.then(|| cx.reply(waiter.request, Ok(Answer::Awaited(false))));
                    !is_over
                });
                self.count += wait_queue.waiters.len();
                wait_queue.unclaimed_ticks =
                    if wait_queue.expected_claims > 0 { wait_queue.unclaimed_ticks.saturating_add(1) } else { 0 };

                // Recheck the partition if woken consumers haven't claimed their messages, the last check missed the
                // cache, or a delivery has become due. No command triggers a recheck in these cases.
                if wait_queue.unclaimed_ticks > 1
                    || wait_queue.misses > 0
                    || wait_queue.next_due.is_some_and(|due| due <= now)
                {
                    self.changed.insert(partition.clone());
                }
            }
            wait_queues.retain(|_, wait_queue| !wait_queue.waiters.is_empty());
        }
        self.queues.retain(|_, wait_queues| !wait_queues.is_empty());
    }

    /// Removes all pending long polls for topic messages, and returns their request ids.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = RequestId> + use<> {
        let wait_queues = std::mem::take(self).queues.into_values().flat_map(BTreeMap::into_values);
        wait_queues.flat_map(|wait_queue| wait_queue.waiters).map(|waiter| waiter.request)
    }

    /// Responds to the long polls for which topic messages are now available.
    ///
    /// # Errors
    /// Fails if a lookup in the key index fails. The long polls stay pending, and are checked again after the replica
    /// reloads its state.
    #[inline(never)]
    pub(super) fn answer(
        &mut self,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let Some(state) = machine.state() else { return Ok(()) };
        let moment = Moment { time: machine.time(cx), ..state.header().moment() };

        // Only remove a partition from the set after checking it, so that a key index failure doesn't lose a wakeup.
        while let Some(partition) = self.changed.first() {
            let wait_queues = self.queues.get_mut(partition).into_iter().flatten();
            for ((topic_id, awaited), wait_queue) in
                wait_queues.filter(|(_, wait_queue)| !wait_queue.waiters.is_empty())
            {
                if wait_queue.fetch.is_some_and(|number| self.fetching.contains_key(&number)) {
                    continue;
                }

                let check_partition = |tree: &Tree<'_>| {
                    state.with_lookup(tree, |lookup| awaited.availability(partition, *topic_id, moment, lookup))
                };
                match Tree::attempt(cx.store, consensus.id(), false, check_partition)? {
                    Ok(availability) => {
                        wait_queue.next_due = availability.next_due;
                        wait_queue.misses = 0;
                        // If a split moved the partition, wake all waiters so that they retry on the child shard.
                        let ready = if state.owns(partition.head()) { availability.ready } else { u64::MAX };
                        if let Awaited::Offset(from) = *awaited
                            && ready > 0
                            && wait_queue.waiters.iter().any(|waiter| waiter.last_hash.is_some())
                            && let Some(tail) = tail_if_available(partition, *topic_id, from, consensus, machine, cx)?
                        {
                            self.count -= wait_queue.deliver(&tail, cx);
                        }
                        self.count -= wait_queue.wake(ready, cx);
                    }
                    // The response is only a hint, so don't block the event loop on the disk for it. Wake the clients
                    // and let them check for themselves.
                    Err(_) if wait_queue.misses >= MISSES_MAX => {
                        wait_queue.misses = 0;
                        self.count -= wait_queue.wake(u64::MAX, cx);
                    }
                    Err(miss) => {
                        wait_queue.fetch = cx.outbox.fetches.begin();
                        wait_queue.misses = wait_queue.misses.saturating_add(1);
                        if let Some(number) = wait_queue.fetch {
                            cx.fetch(consensus.shard(), consensus.id(), miss.lookup, FetchPurpose::Read(number));
                            self.fetching.insert(number, partition.clone());
                        }
                    }
                }
            }
            self.changed.pop_first();
        }
        Ok(())
    }
}

/// Reads a topic partition's messages starting at offset `from`. Returns `None` if they can't be read immediately,
/// because the replica would reject the read, a key is locked, or a record is not cached.
fn tail_if_available(
    partition: &Partition,
    topic_id: u64,
    from: u64,
    consensus: &Consensus,
    machine: &Machine,
    cx: &mut Context<'_>,
) -> Result<Option<Tail>, StoreError> {
    let may_show = !machine.is_disputed() && check_open(machine).is_ok() && cx.budget.may_answer();
    let Some(state) = machine.state().filter(|state| may_show && state.owns(partition.head())) else { return Ok(None) };

    let mut is_locked = false;
    let mut read_bytes = 0;
    let found = Tree::attempt(cx.store, consensus.id(), false, |tree| {
        state.with_lookup(tree, |lookup| {
            Tail::read(partition, topic_id, from, &mut |key| {
                is_locked |= state.lock_of(key).is_some();
                lookup(key).inspect(|entry| read_bytes += entry.value.as_bytes().len())
            })
        })
    })?;
    cx.budget.take_answer_bytes(read_bytes);
    Ok(found.ok().flatten().filter(|_| !is_locked))
}

impl WaitQueue {
    /// Sends the partition's newest messages (`tail`) to each waiting subscriber that has read up to the start of them.
    /// Returns the number of subscribers served.
    fn deliver(&mut self, tail: &Tail, cx: &mut Context<'_>) -> usize {
        let before = self.waiters.len();
        let copy_bytes = tail.bytes + size_of_val(tail.messages.as_slice());
        if before.saturating_mul(copy_bytes) > FAN_OUT_BYTES_MAX {
            return 0;
        }

        self.waiters.retain(|waiter| {
            let is_contiguous = waiter.last_hash.is_some_and(|hash| tail.follows(hash));
            if is_contiguous {
                cx.budget.take_answer_bytes(copy_bytes);
                cx.reply(waiter.request, Ok(Answer::Messages(tail.messages.clone())));
            }
            !is_contiguous
        });
        before - self.waiters.len()
    }

    /// Wakes just enough waiting consumers to claim the `ready` available messages, and returns the number woken.
    fn wake(&mut self, ready: u64, cx: &mut Context<'_>) -> usize {
        let before = self.waiters.len();
        // Consumers that were woken but haven't claimed may have exited. Their messages must not stay reserved for
        // them.
        let wakes_all = ready == u64::MAX || (ready > 0 && self.unclaimed_ticks > 1);
        if self.unclaimed_ticks > 1 {
            self.expected_claims = 0;
            self.unclaimed_ticks = 0;
        }

        // Don't wake other consumers for messages that are already reserved, or all consumers would race for each
        // message.
        while (wakes_all || self.expected_claims < ready)
            && let Some(waiter) = self.waiters.pop_front()
        {
            self.expected_claims += u64::from(waiter.count);
            cx.reply(waiter.request, Ok(Answer::Awaited(true)));
        }
        self.expected_claims = self.expected_claims.min(ready);
        before - self.waiters.len()
    }
}
