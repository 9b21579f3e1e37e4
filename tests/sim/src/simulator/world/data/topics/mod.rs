//! The simulated users of a topic. Each partition has its own limits, two publishers, up to three groups of two
//! consumers, a subscriber and an operator. Each user makes one call at a time, generated according to its
//! [role](roles).
//!
//! The users are idle while the quiet phase checks the cluster. Then they *drain* the topic: each publisher sends a
//! last message, and consumers acknowledge immediately. Waits have long timeouts during the drain, so a wait that
//! misses a message is detected.
//!
//! *Never produced*: the deletion of a topic, or plain writes to its keys. A command on a consumer group is also never
//! in the same entry that creates its partition, because the shard does not prefetch the group's key then and may block
//! on the disk.

mod draw;
mod roles;

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use kv_core::{
    checkpoint::STEP_RECORDS_MAX,
    error::Error,
    io::{Answer, Operation},
    level::Level,
    refusal::Refusal,
    topic::{KeyKind, Name, Partition, Publication, Slot, TopicAction, TopicResult, WAIT_MILLIS_MAX},
    types::{Key, META_SHARD, Ttl},
    watch,
};

use self::{
    draw::{CallGenerator, TIME_MILLIS_MAX, UsagePattern, group},
    roles::Role,
};
use super::DataEvent;
use crate::{
    invariants::{
        data::topics::{CheckResult, DELIVERED, Ledger},
        facts::{TopicRun, TopicStep},
    },
    simulator::{
        plan::Plan,
        world::{Event, World},
    },
};

/// How long a topic partition must be idle before the simulator checks it for missed wakeups, in microseconds. By then
/// every delivery is due, and the shard's leader must have noticed. A missed wakeup is a consumer's long poll that
/// times out although a message is available.
const MISSED_WAKEUP_MICROS: u64 = 15_000_000;

/// The state of all the simulated publishers, consumers, subscribers and operators of the topic.
#[derive(Debug)]
pub(crate) struct TopicUsers {
    rng: Rng,
    users: Vec<User>,
    /// The user index and client index of each in-flight call, keyed by call number.
    open: BTreeMap<u64, (usize, usize)>,
    is_draining: bool,
}

#[derive(Debug)]
struct User {
    partition: Partition,
    /// Number of consumer groups on the topic partition that this simulated user works with.
    groups: usize,
    pattern: UsagePattern,
    role: Role,
    /// Whether the simulated topic user has no request in flight or scheduled.
    is_idle: bool,
}

impl TopicUsers {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut rng = plan.stream("topic users");
        let mut users = Vec::new();
        let mut patterns = plan.stream("topic styles");
        // The topic's name determines its partitions' positions on the hash ring, and therefore whether a split moves a
        // partition.
        let topic = Name::new(format!("t{}", rng.u8(..))).expect("it is a name");
        for number in 0..plan.data.partitions {
            let partition = Partition::new(&topic, number).expect("a plan has few");
            let groups = rng.usize(1..=3);
            let pattern = UsagePattern::draw(&mut patterns, plan);
            let consumers = (0..2 * groups).map(|number| Role::consumer(group(number / 2)));
            let roles = consumers.chain([Role::Publisher, Role::Publisher, Role::subscriber(), Role::Operator]);
            users.extend(roles.map(|role| User { partition: partition.clone(), groups, pattern, role, is_idle: true }));
        }
        Self { rng, users, open: BTreeMap::new(), is_draining: false }
    }

    /// Returns the number of topic calls in flight.
    pub(super) fn open(&self) -> usize {
        self.open.len()
    }

    /// Returns the number of topic calls that `client` has in flight.
    pub(crate) fn open_at(&self, client: usize) -> usize {
        self.open.values().filter(|(_, at)| *at == client).count()
    }
}

impl World {
    pub(super) fn wake_topic_users(&mut self) {
        for user in 0..self.data.topics.users.len() {
            if std::mem::take(&mut self.data.topics.users[user].is_idle) {
                let after = self.data.topics.rng.u64(..1_000_000);
                self.schedule_topic_user(user, after);
            }
        }
    }

    fn schedule_topic_user(&mut self, user: usize, after: u64) {
        self.queue.push(self.now + 1 + after, Event::Data(DataEvent::Topic(user)));
    }

    fn role_of(&mut self, user: usize) -> (&mut Role, CallGenerator<'_>) {
        let TopicUsers { rng, users, is_draining, .. } = &mut self.data.topics;
        let User { partition, groups, pattern, role, .. } = &mut users[user];

        let draw = CallGenerator {
            rng,
            ledger: self.data.topic_checker.ledger(partition),
            partition,
            groups: *groups,
            pattern: *pattern,
            number: self.data.last,
            plan: self.plan.data,
            may_grow: self.plan.slice_records_max >= STEP_RECORDS_MAX,
            is_draining: *is_draining,
        };
        (role, draw)
    }

    fn has_topics(&self) -> bool {
        self.observer.level(META_SHARD) >= Some(Level::TOPICS)
    }

    pub(super) fn use_topic(&mut self, user: usize) {
        let is_draining = self.data.topics.is_draining;
        if self.closing && !is_draining {
            self.data.topics.users[user].is_idle = true;
            return;
        }
        self.take_effects();
        self.data.last += 1;
        let (role, mut draw) = self.role_of(user);
        let Some(operation) = role.next(&mut draw) else {
            self.data.topics.users[user].is_idle = true;
            return;
        };

        // Drain through a single client: if a shard retains few sessions, several clients could evict each other's
        // sessions forever.
        let number = self.data.last;
        let client = if is_draining { 0 } else { user % self.clients.len() };
        self.data.topics.open.insert(number, (user, client));
        let wait_millis = if let Operation::AwaitMessages(wait) = &operation { wait.millis } else { 0 };
        let Operation::Transact(mut transaction) = operation else {
            let deadline = self.now + self.plan.workload.deadline_micros + 1_000 * wait_millis;
            return self.open(client, operation, deadline, None, Some(number), None);
        };

        if !transaction.mutations.is_empty() && transaction.is_spread() {
            self.add_ranges(&mut transaction);
        }
        transaction.topic.iter().for_each(|command| self.data.topic_checker.called(command, self.now));
        if !self.transact(client, *transaction) {
            self.data.topics.open.remove(&number);
            self.schedule_topic_user(user, 50_000);
        }
    }

    /// Passes the result of call `number` to the simulated topic user, such as a publisher or consumer, that made it.
    /// Returns false if the call did not come from a topic user.
    pub(super) fn topic_answered(
        &mut self,
        number: u64,
        operation: &Operation,
        result: &Result<Answer, Error>,
    ) -> bool {
        let Some((user, _)) = self.data.topics.open.remove(&number) else { return false };
        let now = self.now;
        let (role, mut draw) = self.role_of(user);

        let is_idle = |ledger: &&Ledger| {
            ledger.last_micros + MISSED_WAKEUP_MICROS < now && ledger.longest_wait() <= 1_000 * TIME_MILLIS_MAX
        };
        let idle = draw.ledger.filter(|_| draw.is_draining).filter(is_idle);
        let checked = match (result, idle.and_then(|ledger| role.unprocessed_offset(ledger))) {
            (Ok(Answer::Awaited(false)), Some(offset)) => {
                Err(("in quiet, a wait ends when its message is there", format!("{operation:?} misses {offset}")))
            }
            _ => role.answered(operation, result.as_ref().ok(), &draw),
        };

        let pause = role.pause_micros(&mut draw) + if result.is_ok() { 0 } else { 200_000 };
        self.fail_on_violation(checked);
        self.schedule_topic_user(user, pause);
        true
    }

    pub(super) fn check_topic_change(&mut self, change: &watch::Event) {
        let checked = self.data.topic_checker.changed(change);
        self.fail_on_violation(checked);
    }

    pub(super) fn check_topic_run(&mut self, run: &TopicRun, micros: u64, rate_ppm: u64) {
        *self.counts.operations.entry(("topic", kind_of(run))).or_default() += 1;
        self.count_topic_writes(&run.step, None);
        let checked = self.data.topic_checker.ran(run, micros, rate_ppm, &mut self.data.expiry);
        self.fail_on_violation(checked);
    }

    pub(super) fn check_topic_expiry(&mut self, partition: &Partition, step: &TopicStep, micros: u64, rate_ppm: u64) {
        self.count_topic_writes(step, Some("fired"));
        let checked = self.data.topic_checker.expired(partition, step, micros, rate_ppm, &mut self.data.expiry);
        self.fail_on_violation(checked);
    }

    /// Updates the run's statistics for one topic command or expiry, counting the rarer kinds of key that it wrote,
    /// such as overflow pages. If it wrote a message, that is counted under the label `appended`, if given.
    fn count_topic_writes(&mut self, step: &TopicStep, appended: Option<&'static str>) {
        let words = step.writes.iter().filter_map(|(key, _)| match Partition::of_key(key.as_bytes())?.1 {
            KeyKind::Message(_) => appended,
            KeyKind::Page(_) => Some("paged"),
            KeyKind::Pin(_) => Some("pinned"),
            KeyKind::Slot(Slot::Return { .. }) => Some("returned"),
            _ => None,
        });
        for word in words.collect::<BTreeSet<_>>() {
            *self.counts.operations.entry(("topic", word)).or_default() += 1;
        }
    }

    fn fail_on_violation(&mut self, checked: CheckResult) {
        if let Err((property, what)) = checked {
            self.fail(property, what);
        }
    }

    /// Drains the topic after fault injection has stopped: waits until the publishers finish and all consumers and
    /// subscribers have processed every message.
    pub(super) fn end_topics(&mut self) {
        if self.data.topics.users.is_empty() || self.data.is_after_loss || !self.has_topics() {
            return;
        }
        self.data.topics.is_draining = true;
        self.wake_topic_users();
        self.wait_for(self.now + self.plan.quiet_micros_max + self.refused_wait_micros(), DELIVERED, |world| {
            world.data.topics.users.iter().find_map(|user| match user.role {
                Role::Publisher | Role::Ended if !user.is_idle => Some(format!("{user:?} has not ended")),
                _ => Some(format!(
                    "{user:?} lacks {}",
                    user.role.unprocessed_offset(world.data.topic_checker.ledger(&user.partition)?)?
                )),
            })
        });
        self.data.topics.is_draining = false;
    }

    /// Returns how much longer consuming a topic's remaining messages may take because long polls are rejected, in
    /// microseconds. This is 0 unless the shard's limit on waiting requests is too low for all consumers and
    /// subscribers.
    ///
    /// A consumer whose long poll is rejected only claims messages after that poll's deadline. In an ordered topic, it
    /// then gets just one message.
    fn refused_wait_micros(&self) -> u64 {
        let users = &self.data.topics.users;
        let readers = users.iter().filter(|user| matches!(user.role, Role::Consumer { .. } | Role::Subscriber { .. }));
        if readers.count() <= self.plan.settings.waiting_requests_max {
            return 0;
        }

        let ordered = users.iter().filter(|user| matches!(user.pattern, UsagePattern::Ordered));
        let messages = ordered.filter_map(|user| Some(self.data.topic_checker.ledger(&user.partition)?.next())).max();
        messages.unwrap_or(0) * (1_000 * WAIT_MILLIS_MAX + self.plan.workload.deadline_micros)
    }
}

/// Returns the label under which the report counts an executed topic command.
fn kind_of(run: &TopicRun) -> &'static str {
    let is_timer = |(key, _): &(Key, Ttl)| matches!(Partition::of_key(key.as_bytes()), Some((_, KeyKind::Slot(_))));
    match (&run.command.action, &run.result) {
        (_, Ok(TopicResult::Published(Publication { is_duplicate: true, .. }))) => "duplicate",
        (_, Ok(TopicResult::Published(Publication { is_delayed: true, .. }))) => "delayed",
        (_, Ok(TopicResult::Appended(_) | TopicResult::Published(_))) => "appended",
        (_, Ok(TopicResult::Claimed(_))) if run.step.ttls.iter().any(is_timer) => "evicted",
        (_, Ok(TopicResult::Claimed(claimed))) if claimed.deliveries.iter().any(|(_, attempts)| *attempts > 1) => {
            "redelivered"
        }
        (_, Ok(TopicResult::Claimed(_))) => "claimed",
        (TopicAction::Ack(..), Ok(_)) => "acknowledged",
        (TopicAction::Fail(..), Ok(_)) => "failed",
        (TopicAction::Rewind(..), Ok(_)) => "rewound",
        (TopicAction::Skip(..), Ok(_)) => "skipped",
        (TopicAction::Purge(_) | TopicAction::Cancel { .. }, Ok(TopicResult::Done { count: 1.., .. })) => "purged",
        (TopicAction::RetryDead(..) | TopicAction::DiscardDead(..), Ok(TopicResult::Done { count: 1.., .. })) => "dead",
        (_, Ok(_)) => "operated",
        (_, Err(Refusal::Late)) => "late",
        (_, Err(Refusal::Full)) => "full",
        (_, Err(Refusal::Again)) => "again",
        (_, Err(_)) => "refused",
    }
}
