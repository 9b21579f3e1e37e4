//! Tracks the delivery state of each message for one consumer group.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    topic::{
        Claimed, DEAD_MAX, Failure, Group, PENDING_MAX, PENDING_PRUNE_THRESHOLD, PendingDelivery, Retry, Settlement,
        Tuning, Verdict,
    },
    types::{LogTime, Ttl},
};

use super::{CheckResult, CommandTimes, FAIR, IN_ORDER, KEPT, NO_LATE_ACK, ONE_CONSUMER, REACHES_ALL, ensure};

/// The checker's model of the messages that were delivered to one consumer group.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// The offset of the next new message. No message at or after this offset was delivered.
    next: u64,
    /// The state of each unsettled message, by offset. The group has settled every offset below `next` that is not in
    /// this map.
    states: BTreeMap<u64, DeliveryState>,
    pub(super) prefers_new_message: bool,
    /// The offsets that had a retry stored outside the consumer group's record, such as in a timer, when the group was
    /// rewound to an earlier offset. Each of these messages may be delivered one extra time, because the old retry is
    /// still scheduled.
    rewound: BTreeSet<u64>,
}

/// The inputs that determine which messages a consumer group may claim: the topic partition's options, and the offsets
/// of the messages available for delivery.
#[derive(Clone, Copy)]
pub(super) struct Rules<'a> {
    pub(super) listed: &'a BTreeSet<u64>,
    pub(super) attempts_max: u32,
    pub(super) tuning: Tuning,
    pub(super) is_ordered: bool,
    /// Whether the shard is still searching for messages that are stored but missing from the partition's list of
    /// message offsets. Consumers get no new messages until the search finishes.
    pub(super) is_searching: bool,
}

#[derive(Clone, Copy, Debug)]
enum DeliveryState {
    Open(OpenDelivery),
    /// The message is waiting to be retried, either in a timer or in the consumer group's return queue, which holds
    /// retries that are already due.
    AwaitingRetry(OpenDelivery),
    Dead,
}

/// A message delivery that was not acknowledged yet. `token` identifies the consumer's claim on the message. It is
/// `None` if the consumer gave the message back for redelivery.
#[derive(Clone, Copy, Debug, Default)]
struct OpenDelivery {
    token: Option<u64>,
    attempts: u32,
    hidden: HiddenPeriod,
    /// The time on the shard's clock at which the message became available again after waiting in a retry timer.
    returned: LogTime,
}

impl OpenDelivery {
    /// Returns the time on the shard's clock at which the message is due for redelivery, or 0 if a consumer released
    /// the message without attempting to process it.
    fn due(&self) -> LogTime {
        self.returned.max(self.hidden.end())
    }

    fn is_running(&self, times: &CommandTimes<'_>) -> bool {
        self.token.is_some() && !self.hidden.is_over(times)
    }

    fn is_last(&self, rules: Rules<'_>) -> bool {
        rules.attempts_max > 0 && self.attempts >= rules.attempts_max
    }
}

/// A period during which no consumer may claim a message, such as a visibility timeout or a retry delay.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HiddenPeriod {
    since: LogTime,
    pub(super) called_micros: u64,
    pub(super) micros: u64,
    /// Whether the shard must keep its clock running until this visibility timeout or retry delay elapses. True if the
    /// period started at feature level 4 or later.
    needs_clock: bool,
}

impl HiddenPeriod {
    pub(super) fn new(time: Ttl, times: &CommandTimes<'_>) -> Self {
        let micros = 1_000 * time.millis();
        Self { since: times.shard, called_micros: times.called_micros, micros, needs_clock: times.has_timers }
    }

    fn end(self) -> LogTime {
        LogTime(self.since.0 + self.micros)
    }

    fn is_over(self, times: &CommandTimes<'_>) -> bool {
        times.shard >= self.end()
    }

    /// Checks whether the period has elapsed on the shard's clock, and whether enough simulated time has passed for
    /// that to be possible. The second check allows for fast clocks and clock jumps.
    pub(super) fn has_passed(self, times: &CommandTimes<'_>) -> bool {
        self.is_over(times)
            && times.expiry.elapsed_micros_max(self.called_micros, times.ran_micros, times.rate_ppm) >= self.micros
    }
}

/// The two messages that a consumer's claim could get next: a retry and a new message, each as (offset, attempt
/// number).
#[derive(Debug)]
struct ClaimCandidates {
    retry: Option<(u64, u32)>,
    new: Option<(u64, u32)>,
    /// Whether a retry and a new message are both available to the consumer group, and neither has priority. The group
    /// must then alternate between retries and new messages.
    compete: bool,
}

impl Deliveries {
    pub(super) fn has_settled(&self, offset: u64) -> bool {
        offset < self.next && !self.states.contains_key(&offset)
    }

    /// Checks whether this consumer group allows the message to be removed from the partition's list of message
    /// offsets. It does if it has finished with the message, or has already scheduled a retry of it.
    pub(super) fn can_unlist(&self, offset: u64) -> bool {
        offset < self.next && matches!(self.states.get(&offset), None | Some(DeliveryState::AwaitingRetry(_)))
    }

    pub(super) fn is_dead(&self, offset: u64) -> bool {
        matches!(self.states.get(&offset), Some(DeliveryState::Dead))
    }

    pub(super) fn is_awaiting_retry(&self, offset: u64) -> bool {
        matches!(self.states.get(&offset), Some(DeliveryState::AwaitingRetry(_)))
    }

    /// Returns the offsets for which the shard must have stored a retry, either in a timer or in the consumer group's
    /// queue of due retries.
    pub(super) fn awaiting_retry(&self) -> impl Iterator<Item = u64> {
        self.states.keys().copied().filter(|offset| self.is_awaiting_retry(*offset) && !self.rewound.contains(offset))
    }

    /// Checks whether `token` identifies the message's latest delivery, and that delivery is still unsettled.
    pub(super) fn is_held(&self, offset: u64, token: u64) -> bool {
        matches!(self.states.get(&offset), Some(DeliveryState::Open(open)) if open.token == Some(token))
    }

    /// Returns the longest visibility timeout or retry delay among the group's unsettled messages, in microseconds.
    pub(super) fn longest_wait(&self) -> u64 {
        let hidden = |state: &DeliveryState| {
            if let DeliveryState::Open(open) | DeliveryState::AwaitingRetry(open) = state {
                open.hidden.micros
            } else {
                0
            }
        };
        self.states.values().map(hidden).max().unwrap_or(0)
    }

    /// Returns the offset of a message that is waiting for a visibility timeout or retry delay on the shard's clock, if
    /// there is one. The shard must keep its clock running for such a message, or a restart would delay the redelivery.
    pub(super) fn needing_clock(&self, listed: &BTreeSet<u64>, times: &CommandTimes<'_>) -> Option<u64> {
        let waits = |open: &OpenDelivery| open.hidden.needs_clock && !open.hidden.is_over(times);
        self.open().find(|(offset, open)| waits(open) && listed.contains(offset)).map(|(offset, _)| offset)
    }

    fn open(&self) -> impl Iterator<Item = (u64, &OpenDelivery)> {
        self.states.iter().filter_map(
            |(offset, state)| if let DeliveryState::Open(open) = state { Some((*offset, open)) } else { None },
        )
    }

    fn has_capacity_for_dead(&self) -> bool {
        (self.states.values().filter(|state| matches!(state, DeliveryState::Dead)).count() as u64) < DEAD_MAX
    }

    /// Discards the delivery state of messages that the partition has deleted. Messages that await a retry keep their
    /// state. So do messages that a consumer is still processing, unless the consumer group has too many pending
    /// deliveries.
    pub(super) fn forget_dropped(&mut self, rules: Rules<'_>, times: &CommandTimes<'_>) {
        self.states.retain(|offset, state| match state {
            DeliveryState::Open(open) if open.is_running(times) => true,
            DeliveryState::AwaitingRetry(_) => true,
            DeliveryState::Open(_) | DeliveryState::Dead => rules.listed.contains(offset),
        });
        if times.lists_retries && !rules.is_ordered && self.open().count() > PENDING_PRUNE_THRESHOLD {
            self.states
                .retain(|offset, state| !matches!(state, DeliveryState::Open(_)) || rules.listed.contains(offset));
        }
    }

    pub(super) fn gets_new(&self, claimed: &Claimed) -> bool {
        claimed.deliveries.iter().any(|(offset, _)| *offset >= self.next)
    }

    /// Checks that a claim returned the messages that were next in line, and as many as it could, and records the
    /// deliveries.
    pub(super) fn claimed(
        &mut self,
        claimed: &Claimed,
        count: u32,
        visibility: Ttl,
        rules: Rules<'_>,
        times: &CommandTimes<'_>,
    ) -> CheckResult {
        let expired = self
            .open()
            .filter(|(_, open)| open.attempts == 0 && open.hidden.is_over(times))
            .find_map(|(_, open)| open.token);
        if let Some(token) = expired {
            self.settle_overtaken(token, Verdict::Release, times);
        }

        let is_spared = |open: &OpenDelivery| times.has_timers && open.due() == LogTime(0);
        let dying =
            self.open().filter(|(_, open)| open.hidden.is_over(times) && open.is_last(rules) && !is_spared(open));
        for offset in dying.map(|(offset, _)| offset).collect::<Vec<_>>() {
            if self.has_capacity_for_dead() {
                self.states.insert(offset, DeliveryState::Dead);
            }
        }

        for &(offset, attempts) in &claimed.deliveries {
            if let Some(DeliveryState::Open(OpenDelivery { token, hidden, .. })) = self.states.get(&offset) {
                ensure(hidden.has_passed(times), ONE_CONSUMER, || {
                    format!("{offset} is delivered again within {hidden:?}")
                })?;
                ensure(*token != Some(claimed.token), NO_LATE_ACK, || {
                    format!("two deliveries of {offset} have one token")
                })?;
            }
            let passed = rules.listed.range(self.next..).next().filter(|first| times.lists_retries && **first < offset);
            ensure(passed.is_none(), REACHES_ALL, || format!("a claim of {offset} passes over {passed:?}"))?;
            self.check_choice((offset, attempts), rules, times)?;

            if offset >= self.next {
                self.evict_idle_delivery(times);
                self.next = offset + 1;
            }
            let hidden = HiddenPeriod::new(visibility, times);
            self.states.insert(
                offset,
                DeliveryState::Open(OpenDelivery {
                    token: Some(claimed.token),
                    attempts,
                    hidden,
                    ..OpenDelivery::default()
                }),
            );
        }

        let length = claimed.deliveries.len();
        let is_whole = length == count as usize || (length < count as usize && !self.can_claim(rules, times));
        ensure(is_whole, IN_ORDER, || format!("the claim could go on with {:?}", self.claim_candidates(rules, times)))
    }

    fn check_choice(&mut self, delivery: (u64, u32), rules: Rules<'_>, times: &CommandTimes<'_>) -> CheckResult {
        let choice = self.claim_candidates(rules, times);
        let is_new_first = choice.compete && self.prefers_new_message;
        let expected = if is_new_first { choice.new } else { choice.retry.or(choice.new) };
        self.prefers_new_message ^= choice.compete;

        let is_unfair = choice.compete && [choice.retry, choice.new].contains(&Some(delivery));
        ensure(expected == Some(delivery), if is_unfair { FAIR } else { IN_ORDER }, || {
            format!("a claim gets {delivery:?}, and not {expected:?} of {choice:?}")
        })
    }

    pub(super) fn can_claim(&self, rules: Rules<'_>, times: &CommandTimes<'_>) -> bool {
        let choice = self.claim_candidates(rules, times);
        choice.retry.or(choice.new).is_some()
    }

    fn claim_candidates(&self, rules: Rules<'_>, times: &CommandTimes<'_>) -> ClaimCandidates {
        let is_due = |(_, open): &(u64, &OpenDelivery)| open.hidden.is_over(times);
        let pending = self.open().count();
        let running = self.open().filter(|(_, open)| open.is_running(times)).count();

        let (retry, has_capacity) = if rules.is_ordered {
            (self.open().next().filter(|first| is_due(first) && running == 0), pending == 0)
        } else if times.has_timers {
            (self.open().filter(is_due).min_by_key(|(_, open)| open.due()), running < PENDING_MAX)
        } else {
            (self.open().find(is_due), pending < PENDING_MAX)
        };

        let new = rules
            .listed
            .range(self.next..)
            .next()
            .filter(|_| has_capacity && !rules.is_searching)
            .map(|offset| (*offset, 1));
        let compete = times.has_timers && new.is_some() && retry.is_some_and(|(_, open)| open.due() > LogTime(0));
        ClaimCandidates { retry: retry.map(|(offset, open)| (offset, open.attempts + 1)), new, compete }
    }

    /// Makes space for a new delivery if the consumer group's list of pending deliveries is full. Among the deliveries
    /// that no consumer is processing, the one that is due last is evicted from the list and scheduled as a retry.
    fn evict_idle_delivery(&mut self, times: &CommandTimes<'_>) {
        let idle = self.open().filter(|(_, open)| !open.is_running(times));
        if self.open().count() >= PENDING_MAX
            && let Some((offset, &open)) = idle.max_by_key(|(_, open)| open.due())
        {
            self.states.insert(offset, DeliveryState::AwaitingRetry(open));
        }
    }

    fn held(&self, offset: u64, token: u64) -> Result<OpenDelivery, (&'static str, String)> {
        match self.states.get(&offset) {
            Some(DeliveryState::Open(open)) if open.token == Some(token) => Ok(*open),
            state => {
                Err((NO_LATE_ACK, format!("a verdict on {offset} with {token} commits, and the message is {state:?}")))
            }
        }
    }

    /// Applies a consumer's acknowledgement to a delivery that was overtaken by a rewind. This happens if a consumer
    /// group of an ordered topic is rewound while the message is still being processed. Returns `false` if `token`
    /// doesn't identify such a delivery.
    fn settle_overtaken(&mut self, token: u64, verdict: Verdict, times: &CommandTimes<'_>) -> bool {
        let found = self.open().find(|(_, open)| open.attempts == 0 && open.token == Some(token));
        let Some((offset, &open)) = found else { return false };
        match verdict {
            Verdict::Extend(time) => self
                .states
                .insert(offset, DeliveryState::Open(OpenDelivery { hidden: HiddenPeriod::new(time, times), ..open })),
            // The group has since skipped past the message.
            _ if self.next > offset + 1 => self.states.remove(&offset),
            _ => self.states.insert(offset, DeliveryState::Open(OpenDelivery::default())),
        };
        true
    }

    pub(super) fn settle(
        &mut self,
        settlement: &Settlement,
        rules: Rules<'_>,
        times: &CommandTimes<'_>,
    ) -> CheckResult {
        let Settlement { offset, token, verdict } = *settlement;
        if self.settle_overtaken(token, verdict, times) {
            return Ok(());
        }
        let open = self.held(offset, token)?;
        match verdict {
            Verdict::Done => self.states.remove(&offset),
            Verdict::RetryAfter(pause) => {
                return self.fail(offset, token, &Failure { pause: Some(pause), ..Failure::default() }, rules, times);
            }
            Verdict::Release => self.states.insert(
                offset,
                DeliveryState::Open(OpenDelivery { attempts: open.attempts - 1, ..OpenDelivery::default() }),
            ),
            Verdict::Extend(time) => self
                .states
                .insert(offset, DeliveryState::Open(OpenDelivery { hidden: HiddenPeriod::new(time, times), ..open })),
        };
        Ok(())
    }

    pub(super) fn fail(
        &mut self,
        offset: u64,
        token: u64,
        failure: &Failure,
        rules: Rules<'_>,
        times: &CommandTimes<'_>,
    ) -> CheckResult {
        if self.settle_overtaken(token, Verdict::Release, times) {
            return Ok(());
        }
        let open = self.held(offset, token)?;
        let Tuning { backoff_min, backoff_max, .. } = rules.tuning;
        let backoff = (1..open.attempts).fold(backoff_min.millis(), |pause, _| backoff_max.millis().min(2 * pause));
        let hidden = HiddenPeriod::new(failure.pause.unwrap_or(Ttl::clamped(backoff)), times);

        let is_dead_lettered = (failure.is_final || open.is_last(rules)) && self.has_capacity_for_dead();
        self.states.insert(
            offset,
            if is_dead_lettered {
                DeliveryState::Dead
            } else {
                DeliveryState::Open(OpenDelivery { token: None, hidden, ..open })
            },
        );
        Ok(())
    }

    /// Retries or discards the dead-lettered messages among `offsets`. If `retries` is set, each gets a fresh set of
    /// attempts. Otherwise each is marked as settled.
    pub(super) fn resolve_dead(&mut self, offsets: &[u64], retries: bool) {
        for &offset in offsets {
            match self.is_dead(offset) {
                true if !retries => _ = self.states.remove(&offset),
                true if self.open().count() < PENDING_MAX => {
                    _ = self.states.insert(offset, DeliveryState::Open(OpenDelivery::default()))
                }
                _ => {}
            }
        }
    }

    pub(super) fn rewind(&mut self, offset: u64, rules: Rules<'_>, times: &CommandTimes<'_>) {
        let running =
            self.open().find(|(at, open)| *at >= offset && open.is_running(times)).map(|(at, open)| (at, *open));
        self.next = self.next.min(offset);
        let later = self.states.split_off(&self.next).into_iter();
        for (offset, state) in later.filter(|(_, state)| matches!(state, DeliveryState::AwaitingRetry(_))) {
            self.states.insert(offset, state);
            self.rewound.insert(offset);
        }

        // In an ordered group, the first redelivered message must wait until the delivery in progress finishes.
        if let Some((at, open)) = running
            && rules.is_ordered
            && times.lists_retries
        {
            let first = rules.listed.range(offset..at).next().copied().unwrap_or(at);
            self.states.insert(first, DeliveryState::Open(OpenDelivery { attempts: 0, ..open }));
            self.next = first + 1;
        }
    }

    /// Advances the consumer group to offset `end`.
    ///
    /// Retries that are waiting in timers are kept, except for those that predate a rewind of the group. The checker
    /// stops expecting those, because it can't tell whether they have already finished.
    pub(super) fn skip(&mut self, end: u64, times: &CommandTimes<'_>) {
        self.states.retain(|offset, state| match state {
            _ if *offset >= end => true,
            DeliveryState::Open(open) => open.is_running(times),
            DeliveryState::AwaitingRetry(_) => *offset < self.next,
            DeliveryState::Dead => true,
        });
        self.next = self.next.max(end);
    }

    /// Records that an operator deleted the pending retry of a message.
    pub(super) fn cancel(&mut self, offset: u64) {
        if self.is_awaiting_retry(offset) {
            self.states.remove(&offset);
        }
    }

    /// Handles a special case after a consumer group is rewound: a command dequeued `retry` while a second retry of the
    /// same message is still waiting.
    ///
    /// A single command can then schedule a failed delivery for a later retry, and replace it with the older retry of
    /// that message. The group's stored record lists the same offset before and after, so [`Self::written`] alone would
    /// miss the exchange.
    pub(super) fn exchange(&mut self, retry: &Retry, record: &Group, times: &CommandTimes<'_>) {
        let Retry { offset, attempts, .. } = *retry;
        if let Some(&DeliveryState::Open(open)) = self.states.get(&offset)
            && open.token.is_none()
            && self.rewound.contains(&offset)
            && record.pending.contains(&PendingDelivery { offset, token: 0, due: times.shard, attempts })
        {
            self.states.insert(offset, DeliveryState::AwaitingRetry(open));
        }
    }

    /// Checks a consumer group's record after the shard wrote it, and updates the model's delivery states to match.
    ///
    /// The shard may choose which pending retries to move from the record into separate timers. The checker only
    /// requires that no delivery is moved while a consumer is processing it, and that no retry comes back early or
    /// unexpectedly.
    pub(super) fn written(
        &mut self,
        record: &Group,
        stored: &BTreeSet<u64>,
        rules: Rules<'_>,
        times: &CommandTimes<'_>,
    ) -> CheckResult {
        let in_record: BTreeMap<_, _> =
            record.pending.iter().map(|pending| (pending.offset, pending.attempts)).collect();
        let left: Vec<_> =
            self.open().filter(|(offset, _)| !in_record.contains_key(offset)).map(|(at, open)| (at, *open)).collect();
        for (offset, open) in left {
            let may_leave = !stored.contains(&offset) || (times.has_timers && !rules.is_ordered);
            let is_void = times.lists_retries && !rules.is_ordered && !stored.contains(&offset);
            ensure(is_void || (may_leave && !open.is_running(times)), KEPT, || {
                format!("the group forgets {offset}: {open:?}")
            })?;
            self.states.insert(offset, DeliveryState::AwaitingRetry(open));
        }
        self.states
            .retain(|offset, state| !matches!(state, DeliveryState::AwaitingRetry(_)) || stored.contains(offset));

        for (offset, attempts) in in_record {
            let hidden = match self.states.get(&offset) {
                Some(DeliveryState::Open(_)) => continue,
                None | Some(DeliveryState::AwaitingRetry(_)) if self.rewound.contains(&offset) => {
                    HiddenPeriod::default()
                }
                Some(DeliveryState::AwaitingRetry(open))
                    if open.attempts == attempts && open.hidden.has_passed(times) =>
                {
                    open.hidden
                }
                state => {
                    return Err((
                        ONE_CONSUMER,
                        format!("{offset} comes back after {attempts} attempts, and was {state:?}"),
                    ));
                }
            };
            self.states.insert(
                offset,
                DeliveryState::Open(OpenDelivery { token: None, attempts, hidden, returned: times.shard }),
            );
        }
        Ok(())
    }
}
