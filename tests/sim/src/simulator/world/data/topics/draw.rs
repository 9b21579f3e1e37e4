//! Generates random calls for the simulated users of a topic.

use fastrand::Rng;
use kv_core::{
    checkpoint::STEP_RECORDS_MAX,
    command::{Increment, Lifetime, Mutation, Transaction},
    counter::Bounds,
    io::Operation,
    ring,
    topic::{
        Awaited, Extra, Failure, Head, Limits, Name, OFFSETS_MAX, Partition, Publishing, Settlement, TopicAction,
        TopicCommand, Tuning, Verdict, WAIT_MILLIS_MAX, Wait,
    },
    types::{Key, Revision, Ttl, Value},
};

use crate::{
    invariants::data::topics::Ledger,
    simulator::{
        plan::{Data, Plan},
        world::data::{KEYS, key},
    },
};

const TOPIC_ID: u64 = 7;
/// Maximum visibility timeout, message delay or retry delay that simulated topic users request, in milliseconds. Only
/// the long retry delays of [`UsagePattern::LongDelays`] exceed this limit.
pub(super) const TIME_MILLIS_MAX: u64 = 4_000;
/// A retry delay in milliseconds that is long enough to make the shard renew the topic partition's `clock` key, which
/// has a shorter minimum TTL. That key exists to keep the shard's clock running while deliveries are pending.
const LONG_PAUSE_MILLIS: u64 = 62_000;

/// The workload pattern that simulated users apply to a topic partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UsagePattern {
    Plain,
    /// The partition is created with ordered delivery.
    Ordered,
    /// A few messages are retried after a long delay.
    LongDelays,
    /// The topic partition receives large batches of messages, and most deliveries fail or are abandoned, which leaves
    /// many retries waiting in timers.
    RetryStorm,
    /// A queue in which every second message fails repeatedly. The offsets of the remaining messages become too
    /// fragmented to list in the partition's main metadata record, and spill over into separate pages.
    Scattered,
}

impl UsagePattern {
    pub(super) fn draw(rng: &mut Rng, plan: &Plan) -> Self {
        let can_storm = plan.slice_records_max >= STEP_RECORDS_MAX && plan.data.publish_millis <= 400;
        match rng.u32(..10) {
            0 => Self::Ordered,
            1 => Self::LongDelays,
            2..6 if can_storm => Self::RetryStorm,
            6 if can_storm => Self::Scattered,
            _ => Self::Plain,
        }
    }

    /// Returns the number of messages after which publishers stop publishing to the partition. The limit is low for an
    /// ordered partition, which is consumed one message at a time.
    pub(super) fn published_max(self) -> u64 {
        match self {
            Self::Ordered => 60,
            Self::Plain | Self::LongDelays | Self::Scattered => 900,
            Self::RetryStorm => 1_400,
        }
    }
}

/// The inputs from which a topic user's next call is generated.
pub(super) struct CallGenerator<'a> {
    pub(super) rng: &'a mut Rng,
    pub(super) partition: &'a Partition,
    /// The checker's reference model of the partition, or `None` until the partition exists.
    pub(super) ledger: Option<&'a Ledger>,
    pub(super) groups: usize,
    pub(super) pattern: UsagePattern,
    /// The sequence number of the request being generated. Most requests embed it, because the checkers need each
    /// request to be unique.
    pub(super) number: u64,
    pub(super) plan: Data,
    /// Whether the topic partition may grow to hundreds of messages. Only allowed in runs that are configured to write
    /// checkpoints quickly enough.
    pub(super) may_grow: bool,
    pub(super) is_draining: bool,
}

pub(super) fn group(number: usize) -> Name {
    Name::new(format!("g{number}")).expect("it is a name")
}

impl CallGenerator<'_> {
    pub(super) fn command(&mut self, action: TopicAction) -> Transaction {
        let topic_id = if self.rng.u32(..8) == 0 { 0 } else { TOPIC_ID };
        let command = TopicCommand { partition: self.partition.clone(), topic_id, action };
        Transaction { topic: Some(Box::new(command)), ..Transaction::default() }
    }

    /// Randomly decides whether the next topic request should cause many retries, by using a large batch or by failing
    /// its deliveries. Usually true for the `RetryStorm` and `Scattered` usage patterns, and never for the others.
    fn is_storming(&mut self) -> bool {
        matches!(self.pattern, UsagePattern::RetryStorm | UsagePattern::Scattered)
            && !self.is_draining
            && self.rng.u32(..5) > 0
    }

    fn is_cross_shard(&mut self) -> bool {
        !self.is_draining && self.rng.u32(..100) < self.plan.spread_percent
    }

    /// Generates a put to one of the ordinary keys that the scan and transaction workload also uses.
    fn put(&mut self) -> Mutation {
        let value = Value::new(format!("o{}.", self.number)).expect("it is short");
        Mutation {
            key: key(self.rng.usize(..KEYS.0), self.rng.usize(1..KEYS.1)),
            put: Some((value, Lifetime::Forever)),
        }
    }

    /// Wraps a topic action in a transaction. Half of the transactions also increment a counter in the topic
    /// partition's shard, and some of those write to other shards too.
    fn with_writes(&mut self, action: TopicAction) -> Transaction {
        let mut transaction = self.command(action);
        let by = self.number as i64;
        let increment = |key| Increment { key, by, bounds: Bounds::NONE, ttl: None };
        if self.rng.bool() {
            let tag = ring::hash_tag(self.partition.head().as_bytes()).escape_ascii();
            transaction.increments.push(increment(Key::new(format!("{{{tag}}}total")).expect("it is short")));
            if self.is_cross_shard() {
                let total = Key::new(format!("{{t{}}}total", self.rng.usize(..KEYS.0))).expect("it is short");
                transaction.increments.extend(self.rng.bool().then_some(increment(total)));
                transaction.mutations.push(self.put());
            }
        }
        transaction
    }

    /// Returns an offset far beyond any real message. The offset differs for each request, which makes the request
    /// unique.
    fn unused_offset(&self) -> u64 {
        (1 << 40) + self.number
    }

    pub(super) fn time(&mut self) -> Ttl {
        let millis = if self.is_draining {
            3_000..=TIME_MILLIS_MAX
        } else {
            1..=(4 * self.plan.publish_millis).clamp(1, TIME_MILLIS_MAX)
        };
        Ttl::from_millis(self.rng.u64(millis)).expect("it is short")
    }

    pub(super) fn count(&mut self) -> u32 {
        if self.is_draining || self.is_storming() {
            OFFSETS_MAX as u32
        } else {
            [0, 1, 1, 2, 3, 5, 8, OFFSETS_MAX as u32][self.rng.usize(..8)]
        }
    }

    pub(super) fn wait(&mut self, awaited: Awaited, last_hash: Option<u64>) -> Operation {
        let millis = if self.is_draining { WAIT_MILLIS_MAX } else { self.time().millis() };
        let partition = self.partition.clone();
        let count = self.count();
        Operation::AwaitMessages(Box::new(Wait { partition, topic_id: TOPIC_ID, awaited, count, millis, last_hash }))
    }

    fn tuning(&mut self) -> Tuning {
        let [one, other, window] = [(); 3].map(|()| self.time().millis());
        Tuning {
            backoff_min: Ttl::clamped(one.min(other)),
            backoff_max: Ttl::clamped(one.max(other)),
            dedup_window: Ttl::clamped(3 * window),
        }
    }

    fn limits(&mut self) -> Limits {
        if self.pattern == UsagePattern::Scattered {
            let messages_max = [0, 500][self.rng.usize(..2)];
            return Limits { messages_max, drops_oldest: true, is_queue: true, ..Limits::default() };
        }
        if self.is_storming() {
            return Limits {
                messages_max: [0, 0, 300, 1_200][self.rng.usize(..4)],
                age_max: (self.rng.u32(..6) == 0).then(|| Ttl::clamped(3 * self.time().millis())),
                attempts_max: [0, 0, 1, 4][self.rng.usize(..4)],
                drops_oldest: self.rng.bool(),
                is_queue: self.rng.u32(..5) > 0,
                ..Limits::default()
            };
        }
        Limits {
            messages_max: if self.may_grow && self.rng.bool() { 0 } else { self.rng.u64(2..=16) },
            bytes_max: if self.rng.u32(..4) == 0 { self.rng.u64(60..600) } else { 0 },
            age_max: (self.rng.u32(..3) == 0).then(|| self.time()),
            attempts_max: self.rng.u32(..4),
            drops_oldest: self.rng.bool(),
            is_queue: self.rng.u32(..3) > 0,
        }
    }

    pub(super) fn create(&mut self) -> Transaction {
        let groups = (0..self.rng.usize(..=self.groups)).map(group).collect();
        let head = Head { topic_id: TOPIC_ID, limits: self.limits(), groups, ..Head::default() };
        let key = self.partition.head().clone();
        let record = Value::new(head.encode()).expect("it is short");
        let mut transaction = self.inspect(key.clone());
        transaction.requirements.push((key.clone(), Revision(0)));
        transaction.mutations.push(Mutation { key, put: Some((record, Lifetime::Forever)) });

        if self.pattern == UsagePattern::Ordered || self.rng.bool() {
            let is_ordered = self.pattern == UsagePattern::Ordered;
            let extra = Extra { topic_id: TOPIC_ID, tuning: self.tuning(), is_ordered, ..Extra::default() };
            let record = Value::new(extra.encode()).expect("it is short");
            transaction
                .mutations
                .push(Mutation { key: self.partition.extra(), put: Some((record, Lifetime::Forever)) });
        }
        transaction
    }

    /// Builds a transaction that reads `key`, which belongs to the topic partition. Sometimes it also writes a key that
    /// may be in another shard, so that the read has to take a lock on `key`.
    fn inspect(&mut self, key: Key) -> Transaction {
        let reads = vec![key, self.partition.message(self.unused_offset())];
        Transaction {
            reads,
            mutations: Vec::from_iter(self.is_cross_shard().then(|| self.put())),
            ..Transaction::default()
        }
    }

    /// Generates a transaction that publishes messages. Occasionally the batch is large, so that the partition ends up
    /// with more messages than a single command may delete.
    pub(super) fn publish(&mut self) -> Transaction {
        let is_rare = self.rng.u32(..60) == 0 && self.ledger.is_some_and(|ledger| ledger.next() < 150);
        let is_large = (is_rare && self.pattern != UsagePattern::Ordered) || self.is_storming();
        let count = if is_large { OFFSETS_MAX } else { [1, 1, 2, 3][self.rng.usize(..4)] };
        let message = |at| {
            let padding = ".".repeat([1, 1, 10, 60][self.rng.usize(..4)]);
            Value::new(format!("m{}-{at}{padding}", self.number)).expect("it is short")
        };
        let messages = (0..count).map(message).collect();

        // The last messages are often delayed, so that only their timers wake the consumers.
        let is_delayed = self.rng.u32(..4) < if self.is_draining { 3 } else { 1 };
        let delay = is_delayed.then(|| self.time());

        // With the default deduplication window, a message id would outlive the quiet phase.
        let is_tuned = self.ledger.is_some_and(|ledger| ledger.dedup_window() != Tuning::default().dedup_window);
        if is_tuned && self.rng.u32(..3) == 0 {
            let id = Some(format!("id{}", self.rng.u32(..4)).into());
            self.command(TopicAction::Publish(Publishing { messages, delay, id }))
        } else if is_delayed {
            self.with_writes(TopicAction::Publish(Publishing { messages, delay, id: None }))
        } else {
            self.with_writes(TopicAction::Append(messages))
        }
    }

    /// Generates a transaction that settles some of the deliveries in `held`, by acknowledging, releasing, postponing
    /// or extending each.
    ///
    /// The chosen deliveries are removed from `held`, except for extended ones and occasionally others. Sometimes the
    /// deliveries that were not chosen are dropped from `held` too, as if the consumer had abandoned them.
    pub(super) fn settle(&mut self, group: &Name, held: &mut Vec<(u64, u64)>) -> Transaction {
        if self.pattern == UsagePattern::Scattered && !self.is_draining {
            let verdicts = [Verdict::RetryAfter(Ttl::clamped(TIME_MILLIS_MAX)), Verdict::Done];
            let settle = |(offset, token)| Settlement { offset, token, verdict: verdicts[offset as usize % 2] };
            return self.with_writes(TopicAction::Ack(group.clone(), held.drain(..).map(settle).collect()));
        }

        let is_storming = self.is_storming();
        if is_storming && self.rng.bool() {
            // Simulate a consumer crash that abandons all deliveries but one.
            held.truncate(1);
        }
        if !self.is_draining && self.rng.u32(..6) < if is_storming { 3 } else { 1 } {
            return self.fail(group, std::mem::take(held));
        }

        self.rng.shuffle(held);
        let kept = if self.is_draining || self.rng.bool() { 0 } else { self.rng.usize(..held.len()) };
        let chosen = held.split_off(kept);
        let mut settlements = Vec::new();
        if self.rng.u32(..4) == 0 {
            held.clear();
        }
        for (offset, token) in chosen {
            let (verdict, keeps) = match self.rng.u32(..16) {
                _ if self.is_draining => (Verdict::Done, false),
                _ if is_storming => (Verdict::RetryAfter(self.time()), false),
                2 if self.pattern == UsagePattern::LongDelays && self.rng.u32(..4) == 0 => {
                    (Verdict::RetryAfter(Ttl::clamped(LONG_PAUSE_MILLIS)), false)
                }
                0 | 1 => (Verdict::Extend(self.time()), true),
                2 | 3 => (Verdict::RetryAfter(self.time()), self.rng.u32(..8) == 0),
                4 => (Verdict::Release, self.rng.u32(..8) == 0),
                _ => (Verdict::Done, self.rng.u32(..30) == 0),
            };
            held.extend(keeps.then_some((offset, token)));
            settlements.push(Settlement { offset, token, verdict });
        }
        self.with_writes(TopicAction::Ack(group.clone(), settlements))
    }

    fn fail(&mut self, group: &Name, deliveries: Vec<(u64, u64)>) -> Transaction {
        let pause = self.rng.bool().then(|| self.time());
        let failure = Failure { pause, is_final: self.rng.u32(..8) == 0, ..Failure::default() };
        self.command(TopicAction::Fail(group.clone(), deliveries, failure.because(&format!("r{}", self.number))))
    }

    /// Generates a random topic maintenance command, such as a rewind or a purge.
    fn maintenance_action(&mut self, group: Name) -> TopicAction {
        let offset = self.rng.u64(..=self.ledger.map_or(0, Ledger::next));
        match self.rng.u32(..6) {
            0 => TopicAction::Tune(self.tuning()),
            2 if self.rng.bool() => TopicAction::Skip(group, offset),
            1..3 => TopicAction::Rewind(group, offset),
            3 => TopicAction::Purge(offset),
            _ => {
                let slots =
                    self.ledger.into_iter().flat_map(Ledger::slots).skip(self.rng.usize(..2) * self.rng.usize(..300));
                TopicAction::Cancel { end: offset, slots: slots.take(self.rng.usize(1..=OFFSETS_MAX)).collect() }
            }
        }
    }

    pub(super) fn operate(&mut self) -> Transaction {
        let group = group(self.rng.usize(..self.groups));
        if self.rng.u32(..3) == 0 {
            let action = self.maintenance_action(group);
            return self.command(action);
        }

        let dead = self.ledger.iter().flat_map(|ledger| ledger.dead_for(&group)).take(20);
        let recent = self.ledger.map_or(0, Ledger::next).saturating_sub(self.rng.u64(..4));
        let offsets = dead.chain([recent, self.unused_offset()]).collect();
        let action = match self.rng.u32(..12) {
            0..3 => TopicAction::Configure(self.limits()),
            3 | 4 => TopicAction::RetryDead(group, offsets),
            5 | 6 => TopicAction::DiscardDead(group, offsets),
            7 => TopicAction::RemoveGroup(group),
            8 => TopicAction::Sweep,
            9 => return self.inspect(self.partition.head().clone()),
            10 => return self.inspect(self.partition.group(&group)),
            _ => return self.inspect(self.partition.message(recent)),
        };
        self.command(action)
    }
}
