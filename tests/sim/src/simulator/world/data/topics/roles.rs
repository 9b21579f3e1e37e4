//! The calls of publishers, consumers, subscribers and operators. Consumers and subscribers take the steps of kv-client's.

use fastrand::Rng;
use kv_core::{
    command::{Lifetime, Mutation, Transacted, Transaction},
    io::{Answer, Consistency, Operation},
    ring,
    topic::{
        Awaited, Head, Limits, Name, OFFSETS_MAX, Partition, Settlement, TopicAction, TopicCommand, TopicResult,
        Verdict, WAIT_MILLIS_MAX, Wait,
    },
    types::{Key, Revision, Ttl, Value},
};

use crate::{
    invariants::data::topics::{Judged, Ledger},
    simulator::{
        plan::Data,
        world::{
            chance,
            data::{KEYS, key},
        },
    },
};

const TOPIC_ID: u64 = 7;
/// Publishers pause at this offset, so that no group reaches its bounds.
const PUBLISHED_MAX: u64 = 900;

/// A user's role, with the state that it keeps between calls.
#[derive(Debug)]
pub(super) enum Role {
    Publisher,
    /// `held` has the offset and the token of each delivery.
    Consumer {
        group: Name,
        may_have_more: bool,
        held: Vec<(u64, u64)>,
    },
    /// `head` is the last one that it has read, until it has reached its end.
    Subscriber {
        next: u64,
        may_have_more: bool,
        head: Option<Box<Head>>,
    },
    Operator,
    /// A publisher that has sent its last message.
    Ended,
}

/// All that a user's next call is drawn from.
pub(super) struct Draw<'a> {
    pub(super) rng: &'a mut Rng,
    pub(super) partition: &'a Partition,
    /// `None` until the partition exists.
    pub(super) ledger: Option<&'a Ledger>,
    pub(super) groups: usize,
    /// The number of the call. The judges need calls that differ, so most have it somewhere.
    pub(super) number: u64,
    pub(super) plan: Data,
    /// Whether the checkpoints of the run are fast enough for hundreds of messages.
    pub(super) may_grow: bool,
    pub(super) is_draining: bool,
}

pub(super) fn group(number: usize) -> Name {
    Name::new(format!("g{number}")).expect("it is a name")
}

impl Role {
    pub(super) fn consumer(group: Name) -> Self {
        Self::Consumer { group, may_have_more: false, held: Vec::new() }
    }

    pub(super) fn subscriber() -> Self {
        Self::Subscriber { next: 0, may_have_more: false, head: None }
    }

    /// Its next call; `None` if it has nothing to do.
    pub(super) fn next(&mut self, draw: &mut Draw<'_>) -> Option<Operation> {
        let transaction = match self {
            Self::Publisher if draw.ledger.is_none() => draw.create(),
            Self::Consumer { .. } | Self::Operator if draw.ledger.is_none() => draw.command(TopicAction::Sweep),
            Self::Publisher if draw.is_draining => {
                *self = Self::Ended;
                draw.publish()
            }
            Self::Publisher if draw.ledger?.next() < PUBLISHED_MAX => draw.publish(),
            Self::Operator if !draw.is_draining => draw.operate(),
            Self::Publisher | Self::Operator | Self::Ended => return None,
            Self::Consumer { group, held, .. } if !held.is_empty() => draw.settle(group, held),
            Self::Consumer { group, may_have_more: true, .. } => {
                let (count, visibility) = (draw.count(), draw.time());
                draw.command(TopicAction::Claim { group: group.clone(), count, visibility })
            }
            Self::Consumer { group, .. } => return Some(draw.wait(Awaited::Claimable(group.clone()))),
            Self::Subscriber { next, may_have_more: false, head: None } => {
                return Some(draw.wait(Awaited::Offset(*next)));
            }
            Self::Subscriber { next, head, .. } => {
                let offset = head.as_ref().and_then(|head| head.stored.from(*next).next());
                let key = offset.map_or_else(|| draw.partition.head().clone(), |offset| draw.partition.message(offset));
                return Some(Operation::GetTtl { key, consistency: Consistency::Linearizable });
            }
        };
        Some(Operation::Transact(Box::new(transaction)))
    }

    /// Takes the answer to its call; `None` if that has failed.
    pub(super) fn answered(&mut self, operation: &Operation, answer: Option<&Answer>, draw: &Draw<'_>) -> Judged {
        match (self, operation, answer) {
            (
                Self::Consumer { may_have_more, .. } | Self::Subscriber { may_have_more, .. },
                Operation::AwaitMessages(_),
                _,
            ) => {
                *may_have_more = !matches!(answer, Some(Answer::Awaited(false)));
            }
            (Self::Consumer { may_have_more, held, .. }, _, Some(Answer::Transacted(told))) => {
                if let Transacted::Committed { topic: Some(TopicResult::Claimed(claimed)), .. } = &**told {
                    *held = claimed.deliveries.iter().map(|(offset, _)| (*offset, claimed.token)).collect();
                    *may_have_more = claimed.has_more;
                }
            }
            (
                Self::Subscriber { next, may_have_more, head },
                Operation::GetTtl { key, .. },
                Some(Answer::GotTtl { entry, .. }),
            ) => {
                let Some(ledger) = draw.ledger else { return Ok(()) };
                if let Some((_, offset)) = Partition::of_message(key.as_bytes()) {
                    let from = std::mem::replace(next, offset + 1);
                    ledger.received(from, *next, entry.as_ref().map(|entry| &entry.value))?;
                } else {
                    *head = entry.clone().and_then(|entry| Head::decode(entry).ok()).map(Box::new);
                    *may_have_more = false;
                }
                if let Some(ended) = head.take_if(|head| head.stored.count_from(*next) == 0) {
                    ledger.received(std::mem::replace(next, ended.next), ended.next, None)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The time before its next call. A slow consumer often takes longer than its visibility time.
    pub(super) fn pause_micros(&self, draw: &mut Draw<'_>) -> u64 {
        let pauses = match self {
            _ if draw.ledger.is_none() => 1,
            _ if draw.is_draining => 0,
            Self::Publisher => u64::from(draw.rng.u32(..4) > 0),
            Self::Operator => 3,
            Self::Consumer { .. } if draw.rng.u32(..6) == 0 => 3,
            _ => 0,
        };
        chance::lasting(draw.rng, 1_000 * draw.plan.publish_millis * pauses).min(5_000_000)
    }

    /// The offset of a message that it has yet to deal with.
    pub(super) fn lacking(&self, ledger: &Ledger) -> Option<u64> {
        match self {
            Self::Consumer { group, .. } => ledger.owed_to(group),
            Self::Subscriber { next, .. } => Some(*next).filter(|next| *next < ledger.next()),
            Self::Publisher | Self::Operator | Self::Ended => None,
        }
    }
}

impl Draw<'_> {
    fn command(&mut self, action: TopicAction) -> Transaction {
        let topic_id = if self.rng.u32(..8) == 0 { 0 } else { TOPIC_ID };
        let command = TopicCommand { partition: self.partition.clone(), topic_id, action };
        Transaction { topic: Some(Box::new(command)), ..Transaction::default() }
    }

    fn is_spread(&mut self) -> bool {
        !self.is_draining && self.rng.u32(..100) < self.plan.spread_percent
    }

    /// A put of one of the keys that the other data clients use.
    fn put(&mut self) -> Mutation {
        let value = Value::new(format!("o{}.", self.number)).expect("it is short");
        Mutation {
            key: key(self.rng.usize(..KEYS.0), self.rng.usize(1..KEYS.1)),
            put: Some((value, Lifetime::Forever)),
        }
    }

    /// Half of the commands come with an increment in their own shard, and some of those with writes to other shards.
    fn with_writes(&mut self, action: TopicAction) -> Transaction {
        let (mut transaction, by) = (self.command(action), self.number as i64);
        if self.rng.bool() {
            let tag = ring::hash_tag(self.partition.head().as_bytes()).escape_ascii();
            transaction.increments.push((Key::new(format!("{{{tag}}}total")).expect("it is short"), by));
            if self.is_spread() {
                let total = Key::new(format!("{{t{}}}total", self.rng.usize(..KEYS.0))).expect("it is short");
                transaction.increments.extend(self.rng.bool().then_some((total, by)));
                transaction.mutations.push(self.put());
            }
        }
        transaction
    }

    /// An offset that no message has, and no other call names.
    fn unused_offset(&self) -> u64 {
        (1 << 40) + self.number
    }

    fn time(&mut self) -> Ttl {
        let millis = if self.is_draining { 3_000..=4_000 } else { 1..=(4 * self.plan.publish_millis).clamp(1, 4_000) };
        Ttl::from_millis(self.rng.u64(millis)).expect("it is short")
    }

    fn count(&mut self) -> u32 {
        if self.is_draining {
            OFFSETS_MAX as u32
        } else {
            [0, 1, 1, 2, 3, 5, 8, OFFSETS_MAX as u32][self.rng.usize(..8)]
        }
    }

    fn wait(&mut self, awaited: Awaited) -> Operation {
        let millis = if self.is_draining { WAIT_MILLIS_MAX } else { self.time().millis() };
        let (partition, count) = (self.partition.clone(), self.count());
        Operation::AwaitMessages(Box::new(Wait { partition, topic_id: TOPIC_ID, awaited, count, millis }))
    }

    fn limits(&mut self) -> Limits {
        Limits {
            messages_max: if self.may_grow && self.rng.bool() { 0 } else { self.rng.u64(2..=16) },
            bytes_max: if self.rng.u32(..4) == 0 { self.rng.u64(60..600) } else { 0 },
            age_max: (self.rng.u32(..3) == 0).then(|| self.time()),
            attempts_max: self.rng.u32(..4),
            drops_oldest: self.rng.bool(),
            is_queue: self.rng.u32(..3) > 0,
        }
    }

    fn create(&mut self) -> Transaction {
        let groups = (0..self.rng.usize(..=self.groups)).map(group).collect();
        let head = Head { topic_id: TOPIC_ID, limits: self.limits(), groups, ..Head::default() };
        let (key, record) = (self.partition.head().clone(), Value::new(head.encode()).expect("it is short"));
        let mut transaction = self.inspect(key.clone());
        transaction.requirements.push((key.clone(), Revision(0)));
        transaction.mutations.push(Mutation { key, put: Some((record, Lifetime::Forever)) });
        transaction
    }

    /// Reads a key of the partition. If the transaction's primary shard is another, it locks that key.
    fn inspect(&mut self, key: Key) -> Transaction {
        let reads = vec![key, self.partition.message(self.unused_offset())];
        Transaction { reads, mutations: Vec::from_iter(self.is_spread().then(|| self.put())), ..Transaction::default() }
    }

    /// A rare large batch leaves more messages than one command may delete.
    fn publish(&mut self) -> Transaction {
        let is_large = self.rng.u32(..60) == 0 && self.ledger.is_some_and(|ledger| ledger.next() < 150);
        let count = if is_large { OFFSETS_MAX } else { [1, 1, 2, 3][self.rng.usize(..4)] };
        let message = |at| {
            let padding = ".".repeat([1, 1, 10, 60][self.rng.usize(..4)]);
            Value::new(format!("m{}-{at}{padding}", self.number)).expect("it is short")
        };
        let messages = (0..count).map(message).collect();
        self.with_writes(TopicAction::Append(messages))
    }

    /// Settles some deliveries. It keeps those that it extends, now and then one that it has settled, and may forget the rest.
    fn settle(&mut self, group: &Name, held: &mut Vec<(u64, u64)>) -> Transaction {
        self.rng.shuffle(held);
        let kept = if self.is_draining || self.rng.bool() { 0 } else { self.rng.usize(..held.len()) };
        let (chosen, mut settlements) = (held.split_off(kept), Vec::new());
        if self.rng.u32(..4) == 0 {
            held.clear();
        }
        for (offset, token) in chosen {
            let (verdict, keeps) = match self.rng.u32(..16) {
                _ if self.is_draining => (Verdict::Done, false),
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

    fn operate(&mut self) -> Transaction {
        let group = group(self.rng.usize(..self.groups));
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
