//! Consumers and subscribers that wait at the leader for messages.
//!
//! The leader looks at a partition again when it has applied a command or an expiry in it, and when a delivery becomes due. It wakes
//! consumers in the order of their arrival, and only as many as there are messages. A woken consumer may have ended. So
//! if no claim follows for a whole tick, the leader wakes them all.
//!
//! A subscriber gets a short [`Tail`] in its answer. That needs no round of reads: applied messages are committed, and
//! the answer does not say that there are no later ones.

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

/// Misses after which waits end without a look. A look reads the head, the extra record and a group.
const MISSES_MAX: u8 = 3 * KEY_MISSES_MAX;

/// Most bytes of all copies of one tail. A larger crowd reads for itself, at the pace of its connections.
const FAN_OUT_BYTES_MAX: usize = 1024 * 1024;

/// The waits at one replica.
#[derive(Debug, Default)]
pub(super) struct TopicWaits {
    /// By the id of the topic and the awaited messages.
    queues: BTreeMap<Partition, BTreeMap<(u64, Awaited), WaitQueue>>,
    /// The partitions to look at.
    changed: BTreeSet<Partition>,
    fetching: BTreeMap<FetchNumber, Partition>,
    count: usize,
}

/// The waits for the same messages.
#[derive(Debug, Default)]
struct WaitQueue {
    waiters: VecDeque<Waiter>,
    /// The number of messages that woken consumers are about to claim.
    expected_claims: u64,
    /// Ticks for which some were promised, and no claim has come.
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
    /// By the steady clock.
    until: Time,
}

impl TopicWaits {
    /// Checks that this replica takes a wait. Waits have a bound of their own, so that they keep no write out.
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
        machine.state().map_or(Ok(()), |state| check_row(state, None, wait.partition.head(), consensus, cx))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn queue(&mut self, request: RequestId, deadline: Time, wait: Wait, cx: &Context<'_>) {
        let until =
            cx.steady.plus_micros((1_000 * wait.millis.min(WAIT_MILLIS_MAX)).min(deadline.micros_since(cx.now)));
        self.changed.insert(wait.partition.clone());
        let line = self.queues.entry(wait.partition).or_default().entry((wait.topic_id, wait.awaited)).or_default();
        line.waiters.push_back(Waiter { request, count: wait.count.max(1), last_hash: wait.last_hash, until });
        self.count += 1;
    }

    /// Notes the partitions of the commands that were just applied.
    #[inline(never)]
    pub(super) fn record_applied(&mut self, commands: &[Command]) {
        // A split may have given any of the partitions to the child.
        if commands.iter().any(|command| matches!(command, Command::Split(_))) {
            self.changed.extend(self.queues.keys().cloned());
        }

        // A timer that fires appends a message, or brings a retry back.
        let due = commands.iter().flat_map(|command| if let Command::Expire(due) = command { &due[..] } else { &[] });
        let expired = due.filter_map(|(_, key)| Some(Partition::of_key(key.as_bytes())?.0));
        self.changed.extend(expired.filter(|partition| self.queues.contains_key(partition)));

        for command in commands.iter().filter_map(Command::topic_command) {
            let Some(lines) = self.queues.get_mut(&command.partition) else { continue };
            self.changed.insert(command.partition.clone());
            if let TopicAction::Claim { group, count, .. } = &command.action
                && let Some(line) = lines.get_mut(&(command.topic_id, Awaited::Claimable(group.clone())))
            {
                // A woken consumer has made its claim, so those messages are promised no more.
                line.expected_claims = line.expected_claims.saturating_sub((*count).into());
                line.unclaimed_ticks = 0;
            }
        }
    }

    /// Takes the end of a fetch, and returns whether it was one of its own.
    pub(super) fn fetched(&mut self, number: FetchNumber) -> bool {
        self.fetching.remove(&number).map(|partition| self.changed.insert(partition)).is_some()
    }

    /// Ends the waits whose time is over.
    pub(super) fn tick(&mut self, machine: &Machine, cx: &mut Context<'_>) {
        let now = machine.time(cx);
        for (partition, lines) in &mut self.queues {
            for line in lines.values_mut() {
                self.count -= line.waiters.len();
                line.waiters.retain(|waiter| {
                    let is_over = waiter.until <= cx.steady;
                    is_over.then(|| cx.reply(waiter.request, Ok(Answer::Awaited(false))));
                    !is_over
                });
                self.count += line.waiters.len();
                line.unclaimed_ticks =
                    if line.expected_claims > 0 { line.unclaimed_ticks.saturating_add(1) } else { 0 };

                // The partition needs another look if woken consumers have not claimed, if the last look has missed, or
                // if a delivery has become due. No command announces any of these.
                if line.unclaimed_ticks > 1 || line.misses > 0 || line.next_due.is_some_and(|due| due <= now) {
                    self.changed.insert(partition.clone());
                }
            }
            lines.retain(|_, line| !line.waiters.is_empty());
        }
        self.queues.retain(|_, lines| !lines.is_empty());
    }

    /// Takes out all waits.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = RequestId> + use<> {
        let lines = std::mem::take(self).queues.into_values().flat_map(BTreeMap::into_values);
        lines.flat_map(|line| line.waiters).map(|waiter| waiter.request)
    }

    /// Ends the waits for which there are messages.
    ///
    /// # Errors
    /// If the key index fails. The waits go on with the state that is loaded then.
    #[inline(never)]
    pub(super) fn answer(
        &mut self,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let Some(state) = machine.state() else { return Ok(()) };
        let moment = Moment { time: machine.time(cx), ..state.header().moment() };

        // A partition leaves the set only after its look, so that a failure of the key index loses no wake-up.
        while let Some(partition) = self.changed.first() {
            let lines = self.queues.get_mut(partition).into_iter().flatten();
            for ((topic_id, awaited), line) in lines.filter(|(_, line)| !line.waiters.is_empty()) {
                if line.fetch.is_some_and(|number| self.fetching.contains_key(&number)) {
                    continue;
                }

                let look = |tree: &Tree<'_>| {
                    state.with_lookup(tree, |lookup| awaited.availability(partition, *topic_id, moment, lookup))
                };
                match Tree::attempt(cx.store, consensus.id(), false, look)? {
                    Ok(availability) => {
                        line.next_due = availability.next_due;
                        line.misses = 0;
                        // After a split the callers go on at the child, so all of them are woken.
                        let ready = if state.owns(partition.head()) { availability.ready } else { u64::MAX };
                        if let Awaited::Offset(from) = *awaited
                            && ready > 0
                            && line.waiters.iter().any(|waiter| waiter.last_hash.is_some())
                            && let Some(tail) = tail_if_available(partition, *topic_id, from, consensus, machine, cx)?
                        {
                            self.count -= line.deliver(&tail, cx);
                        }
                        self.count -= line.wake(ready, cx);
                    }
                    // The answer is only a hint, so no turn waits for the disk because of it. The callers look for
                    // themselves.
                    Err(_) if line.misses >= MISSES_MAX => {
                        line.misses = 0;
                        self.count -= line.wake(u64::MAX, cx);
                    }
                    Err(miss) => {
                        line.fetch = cx.outbox.fetches.begin();
                        line.misses = line.misses.saturating_add(1);
                        if let Some(number) = line.fetch {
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

/// The tail of a partition, unless a get of one of its keys would be refused, or wait for a lock or the disk.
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
    /// Answers the subscribers that take this tail, and returns their number.
    fn deliver(&mut self, tail: &Tail, cx: &mut Context<'_>) -> usize {
        let before = self.waiters.len();
        let copy_bytes = tail.bytes + size_of_val(tail.messages.as_slice());
        if before.saturating_mul(copy_bytes) > FAN_OUT_BYTES_MAX {
            return 0;
        }

        self.waiters.retain(|waiter| {
            let takes_it = waiter.last_hash.is_some_and(|hash| tail.follows(hash));
            if takes_it {
                cx.budget.take_answer_bytes(copy_bytes);
                cx.reply(waiter.request, Ok(Answer::Messages(tail.messages.clone())));
            }
            !takes_it
        });
        before - self.waiters.len()
    }

    /// Wakes waiters for so many messages, and returns their number.
    fn wake(&mut self, ready: u64, cx: &mut Context<'_>) -> usize {
        let before = self.waiters.len();
        // Consumers that were woken and have not claimed may be gone. Their messages must not stay promised to them.
        let wakes_all = ready == u64::MAX || (ready > 0 && self.unclaimed_ticks > 1);
        if self.unclaimed_ticks > 1 {
            self.expected_claims = 0;
            self.unclaimed_ticks = 0;
        }

        // Messages that are promised wake nobody else, or all consumers would race for each message.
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
