//! Tests that the topic checker rejects incorrect histories of a queue with the consumer groups `a` and `b`. The core's
//! logic produces the correct steps, and each test tampers with the last one.

use std::assert_matches;

use kv_core::{
    topic::{
        Claimed, ExpiredKey, Limits, Moment, Plan, PlannedWrite, Publication, Publishing, Settlement, Slot,
        TopicAction, TopicResult, Verdict, after_expiry,
    },
    types::{Revision, Ttl, Value},
    watch::EventKind,
};

use super::*;

const SECOND: u64 = 1_000_000;
const DONE: TopicResult = TopicResult::Done { count: 1, needs_sweep: false };

#[derive(Default)]
struct Fixture {
    checker: TopicChecker,
    entries: BTreeMap<Key, Entry>,
    revision: Revision,
    time: LogTime,
    level: Level,
    micros: u64,
}

fn name(text: &'static str) -> Name {
    Name::new(text).unwrap()
}

fn value(text: &'static str) -> Value {
    Value::new(text).unwrap()
}

fn partition() -> Partition {
    Partition::new(&name("t"), 0).unwrap()
}

fn append(text: &'static str) -> TopicAction {
    TopicAction::Append(vec![value(text)])
}

fn claim(group: &'static str) -> TopicAction {
    TopicAction::Claim { group: name(group), count: 1, visibility: Ttl::from_millis(1_000).unwrap() }
}

fn ack(group: &'static str, offset: u64, token: u64) -> TopicAction {
    TopicAction::Ack(name(group), vec![Settlement { offset, token, verdict: Verdict::Done }])
}

fn delivers(offset: u64, attempts: u32) -> impl FnOnce(&mut Plan) {
    let claimed = Claimed { token: 9, revision: Revision(9), deliveries: vec![(offset, attempts)], has_more: true };
    |plan| plan.result = Ok(TopicResult::Claimed(Box::new(claimed)))
}

fn deletes(offset: u64) -> impl FnOnce(&mut Plan) {
    move |plan| plan.writes.insert(0, PlannedWrite::Delete(partition().message(offset)))
}

impl Fixture {
    /// Creates a queue that holds the messages `x` and `y`, and drops its oldest message once it has more than three.
    fn new() -> Self {
        let limits = Limits { messages_max: 3, drops_oldest: true, is_queue: true, ..Limits::default() };
        let head = Head { limits, groups: vec![name("a"), name("b")], ..Head::default() };
        let mut fixture = Self { level: Level::NEWEST, ..Self::default() };
        fixture.change(EventKind::Put, partition().head().clone(), Value::new(head.encode()).unwrap());
        fixture.run(append("x")).unwrap();
        fixture.run(append("y")).unwrap();
        fixture
    }

    fn change(&mut self, kind: EventKind, key: Key, value: Value) {
        self.revision = self.revision.next();
        let revision = self.revision;
        self.entries.remove(&key);
        self.entries.extend((kind == EventKind::Put).then(|| (key.clone(), Entry { revision, value: value.clone() })));
        self.checker.changed(&Event { kind, key, revision, place: revision, value }).unwrap();
    }

    fn forge(&mut self, action: TopicAction, forge: impl FnOnce(&mut Plan)) -> Result<(), &'static str> {
        let command = TopicCommand { partition: partition(), topic_id: 0, action };
        let mut plan = command.plan(self.moment(), &mut |key| self.entries.get(key).cloned());
        forge(&mut plan);
        let run = TopicRun { command, result: plan.result, step: self.write(plan.writes) };
        self.checker.ran(&run, self.micros, 1_000_000, &mut ExpiryChecker::default()).map_err(|(property, _)| property)
    }

    /// Expires the first key whose kind matches `matches_kind`, and lets `forge` tamper with the resulting writes
    /// before they are checked.
    fn expire(
        &mut self,
        matches_kind: fn(KeyKind) -> bool,
        forge: impl FnOnce(&mut Vec<PlannedWrite>),
    ) -> Result<(), &'static str> {
        let kind_of = |key: &Key| Partition::of_key(key.as_bytes()).unwrap().1;
        let (key, entry) = self.entries.clone().into_iter().find(|(key, _)| matches_kind(kind_of(key))).unwrap();
        self.change(EventKind::Expired, key.clone(), Value::default());

        let expired = [ExpiredKey::of(kind_of(&key), entry)];
        let mut writes = after_expiry(&partition(), &expired, self.moment(), &mut |key| self.entries.get(key).cloned());
        forge(&mut writes);
        let step = self.write(writes);
        self.checker
            .expired(&partition(), &step, self.micros, 1_000_000, &mut ExpiryChecker::default())
            .map_err(|(property, _)| property)
    }

    fn moment(&self) -> Moment {
        Moment { time: self.time, revision: self.revision.next(), level: self.level }
    }

    fn write(&mut self, writes: Vec<PlannedWrite>) -> TopicStep {
        let mut step = TopicStep { moment: self.moment(), writes: Vec::new(), ttls: Vec::new() };
        for write in writes {
            let (kind, key, value) = match write {
                PlannedWrite::Put(key, value, _) | PlannedWrite::PutGroup(key, value) => (EventKind::Put, key, value),
                PlannedWrite::Delete(key) => (EventKind::Delete, key, Value::default()),
            };
            self.change(kind, key.clone(), value);
            step.writes.push((key, self.revision));
        }
        step
    }

    fn advance_time(&mut self, micros: u64) {
        self.time.0 += micros;
        self.micros += micros;
    }

    fn run(&mut self, action: TopicAction) -> Result<(), &'static str> {
        self.forge(action, |_| {})
    }

    /// Claims one message for a consumer group and returns the claim's token.
    fn claim(&mut self, group: &'static str) -> u64 {
        let mut result = None;
        self.forge(claim(group), |plan| result = plan.result.clone().ok()).unwrap();
        let Some(TopicResult::Claimed(claimed)) = result else { panic!("{result:?}") };
        claimed.token
    }

    fn ledger(&self) -> &Ledger {
        self.checker.ledger(&partition()).unwrap()
    }
}

#[test]
fn a_message_that_is_stored_twice_or_not_at_all_is_refused() {
    assert_eq!(Fixture::new().run(append("x")), Err(STORED_ONCE));
    assert_eq!(Fixture::new().forge(append("z"), |plan| plan.writes.clear()), Err(STORED_ONCE));
}

#[test]
fn a_gap_in_offsets_is_refused() {
    assert_eq!(Fixture::new().forge(append("z"), |plan| plan.result = Ok(TopicResult::Appended(3))), Err(NO_GAP));
}

#[test]
fn a_claim_or_a_subscriber_that_skips_a_message_is_rejected() {
    assert_eq!(Fixture::new().forge(claim("a"), delivers(0, 1)), Ok(()));
    assert_eq!(Fixture::new().forge(claim("a"), delivers(1, 1)), Err(REACHES_ALL));
    assert_eq!(
        Fixture { level: Level::TOPIC_TIMERS, ..Fixture::new() }.forge(claim("a"), delivers(1, 1)),
        Err(IN_ORDER)
    );
    let fixture = Fixture::new();
    assert_eq!(fixture.ledger().received(0, 1, Some(&value("x"))), Ok(()));
    for (from, to, last) in [(0, 2, Some("y")), (0, 1, Some("y")), (1, 1, Some("x")), (0, 1, None), (2, 3, None)] {
        assert!(fixture.ledger().received(from, to, last.map(value).as_ref()).is_err(), "{from} to {to}");
    }
}

#[test]
fn only_a_limit_lets_a_command_delete_a_message_that_a_group_needs() {
    let mut fixture = Fixture::new();
    let token = fixture.claim("a");
    assert_eq!(fixture.forge(ack("a", 0, token), deletes(0)), Err(KEPT));
    assert_eq!(Fixture::new().forge(append("z"), deletes(0)), Err(KEPT));
    let mut fixture = Fixture::new();
    assert_eq!((fixture.run(append("z")), fixture.run(append("pushes x out"))), (Ok(()), Ok(())));
    assert_eq!(fixture.forge(append("pushes y out"), deletes(2)), Err(KEPT));
}

#[test]
fn an_uncounted_expiry_and_a_needless_rejection_are_violations() {
    let mut fixture = Fixture::new();
    fixture.change(EventKind::Expired, partition().message(0), Value::default());
    assert_eq!(fixture.run(TopicAction::Sweep), Err(COUNTED));
    let full = |plan: &mut Plan| *plan = Plan { writes: Vec::new(), result: Err(Refusal::Full) };
    assert_eq!(Fixture::new().forge(append("z"), full), Err(COUNTED));
}

#[test]
fn a_second_delivery_waits_for_the_shards_clock_and_for_true_time() {
    for (time, micros, checked) in
        [(SECOND, SECOND, Ok(())), (SECOND - 1, SECOND, Err(ONE_CONSUMER)), (SECOND, SECOND - 1, Err(ONE_CONSUMER))]
    {
        let mut fixture = Fixture::new();
        fixture.claim("a");
        fixture.time = LogTime(time);
        fixture.micros = micros;
        assert_eq!(fixture.forge(claim("a"), delivers(0, 2)), checked);
    }
}

#[test]
fn a_late_ack_that_commits_is_refused() {
    let mut fixture = Fixture::new();
    let late = fixture.claim("a");
    fixture.time = LogTime(SECOND);
    fixture.micros = SECOND;
    fixture.claim("a");
    assert_eq!(fixture.run(ack("a", 0, late)), Ok(()), "the rules refuse it");
    assert_eq!(fixture.forge(ack("a", 0, late), |plan| plan.result = Ok(DONE)), Err(NO_LATE_ACK));
}

#[test]
fn a_message_stays_pending_for_each_group_until_that_group_settles_it() {
    let mut fixture = Fixture::new();
    for offset in 0..2 {
        let token = fixture.claim("a");
        assert_eq!(fixture.ledger().unsettled_for(&name("a")), Some(offset));
        fixture.run(ack("a", offset, token)).unwrap();
    }
    assert_eq!(["a", "b"].map(|group| fixture.ledger().unsettled_for(&name(group))), [None, Some(0)]);
}

#[test]
fn a_backup_with_keys_of_two_moments_is_refused() {
    let mut fixture = Fixture::new();
    let before = fixture.entries.clone();
    fixture.run(append("z")).unwrap();
    (0..3).for_each(|_| _ = fixture.claim("a"));
    assert_eq!(check_backup(&Vec::from_iter(fixture.entries.clone())), Ok(()));
    for key in [partition().head().clone(), partition().message(2), partition().group(&name("a"))] {
        let mut mixed = before.clone();
        mixed.insert(key.clone(), fixture.entries[&key].clone());
        assert_eq!(check_backup(&Vec::from_iter(mixed)).unwrap_err().0, BACKED_UP, "{key:?}");
    }
}

fn publish(text: &'static str, delay: Option<Ttl>, id: Option<&'static str>) -> TopicAction {
    TopicAction::Publish(Publishing { messages: vec![value(text)], delay, id: id.map(Into::into) })
}

#[test]
fn a_retry_that_takes_the_turn_of_a_new_message_is_refused() {
    let mut fixture = Fixture::new();
    for _ in 0..2 {
        fixture.claim("a");
        fixture.advance_time(SECOND);
    }
    assert_eq!(fixture.forge(claim("a"), delivers(0, 3)), Err(FAIR));
}

#[test]
fn a_timer_that_fires_early_or_without_effect_is_rejected() {
    let fire = |micros, forge: fn(&mut Vec<PlannedWrite>)| {
        let mut fixture = Fixture::new();
        fixture.run(publish("later", Some(Ttl::clamped(1_000)), None)).unwrap();
        fixture.advance_time(micros);
        fixture.expire(|kind| matches!(kind, KeyKind::Slot(Slot::Timer { .. })), forge)
    };
    assert_eq!(fire(SECOND, |_| {}), Ok(()));
    assert_eq!(fire(SECOND - 1, |_| {}), Err(ON_TIME));
    assert_eq!(fire(SECOND, Vec::clear), Err(COUNTED));
    assert_eq!(fire(SECOND, |writes| writes.insert(0, writes[0].clone())), Err(STORED_ONCE));
}

#[test]
fn a_repeated_id_that_counts_as_new_is_refused() {
    let mut fixture = Fixture::new();
    fixture.run(publish("z", None, Some("id"))).unwrap();
    assert_eq!(fixture.run(publish("again", None, Some("id"))), Ok(()));

    let as_new = TopicResult::Published(Publication { offset: 3, is_delayed: false, is_duplicate: false });
    assert_eq!(fixture.forge(publish("again", None, Some("id")), |plan| plan.result = Ok(as_new)), Err(STORED_ONCE));
}

#[test]
fn a_clock_that_stops_during_a_delivery_is_rejected() {
    let expire_clock = |forge: fn(&mut Vec<PlannedWrite>)| {
        let mut fixture = Fixture::new();
        fixture.claim("a");
        fixture.expire(|kind| kind == KeyKind::Clock, forge)
    };
    assert_eq!(expire_clock(|_| {}), Ok(()));
    assert_eq!(expire_clock(Vec::clear), Err(TIME_RUNS));
}

#[test]
fn a_key_of_level_4_is_refused_at_level_3() {
    let mut fixture = Fixture { level: Level::TOPICS, ..Fixture::new() };
    fixture.claim("a");
    assert_eq!(fixture.run(publish("z", None, Some("id"))), Err(OWN_LEVEL));
}

/// Checks that, at feature level 5, the checker reports a stored message that is missing from its partition's list of
/// message offsets. The test causes this by applying the rules of feature level 4, which remove a message from that
/// list when a consumer group schedules its 129th retry.
#[test]
fn a_stored_message_that_leaves_the_list_is_detected() {
    let postpone_by_rules_of = |level| {
        let mut fixture = Fixture::new();
        fixture.run(TopicAction::Configure(Limits { is_queue: true, ..Limits::default() }))?;
        fixture.run(TopicAction::RemoveGroup(name("b")))?;

        for offset in 0..129 {
            fixture.run(TopicAction::Append(vec![Value::new(offset.to_string()).unwrap()]))?;
            let verdict = Verdict::RetryAfter(Ttl::clamped(1_000));
            let action = TopicAction::Ack(name("a"), vec![Settlement { offset, token: fixture.claim("a"), verdict }]);

            let command = TopicCommand { partition: partition(), topic_id: 0, action: action.clone() };
            let planned =
                command.plan(Moment { level, ..fixture.moment() }, &mut |key| fixture.entries.get(key).cloned());
            fixture.forge(action, |plan| *plan = planned)?;
        }
        Ok(())
    };
    assert_eq!(postpone_by_rules_of(Level::LISTED_RETRIES), Ok(()));
    assert_eq!(postpone_by_rules_of(Level::TOPIC_TIMERS), Err(REACHES_ALL));
}

/// The offset of the first message whose retry must be stored in a separate timer, because a consumer group's record
/// only holds 128 waiting retries.
const FIRST_OVERFLOW_OFFSET: u64 = 128;

fn postpone(offset: u64, token: u64, millis: u64) -> TopicAction {
    TopicAction::Ack(name("a"), vec![Settlement { offset, token, verdict: Verdict::RetryAfter(Ttl::clamped(millis)) }])
}

/// Sets up a queue in which two retries of the same message are scheduled. The consumer group schedules a retry of the
/// message, is rewound, receives the message again, and postpones it for a minute. If `old_timer_fires` is set, the
/// first retry's timer fires before that last step.
fn postponed_after_a_rewind(old_timer_fires: bool) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.run(TopicAction::Configure(Limits { is_queue: true, ..Limits::default() })).unwrap();
    for offset in 2..=FIRST_OVERFLOW_OFFSET {
        fixture.run(TopicAction::Append(vec![Value::new(offset.to_string()).unwrap()])).unwrap();
    }
    for offset in 0..=FIRST_OVERFLOW_OFFSET {
        let token = fixture.claim("a");
        fixture.run(postpone(offset, token, if offset == 0 { 60_000 } else { 1_000 })).unwrap();
    }
    fixture.run(TopicAction::Rewind(name("a"), FIRST_OVERFLOW_OFFSET)).unwrap();
    let token = fixture.claim("a");

    // Now 128 deliveries are due, so the old retry must wait in the return queue until one of them frees its slot.
    fixture.advance_time(SECOND);
    if old_timer_fires {
        fixture.expire(|kind| matches!(kind, KeyKind::Slot(Slot::Timer { .. })), |_| {}).unwrap();
    }
    fixture.run(postpone(FIRST_OVERFLOW_OFFSET, token, 60_000)).unwrap();
    fixture
}

#[test]
fn a_retry_from_before_a_rewind_may_return_in_the_command_that_postpones_its_message() {
    let claim_all = || TopicAction::Claim { group: name("a"), count: 128, visibility: Ttl::clamped(1_000) };
    let is_delivered = |plan: &mut Plan| {
        assert_matches!(&plan.result, Ok(TopicResult::Claimed(claimed)) if claimed.deliveries.contains(&(FIRST_OVERFLOW_OFFSET, 2)));
    };
    let mut fixture = postponed_after_a_rewind(true);
    assert_eq!(fixture.forge(claim_all(), is_delivered), Ok(()));
    assert_eq!(fixture.forge(claim("a"), delivers(FIRST_OVERFLOW_OFFSET, 3)), Err(ONE_CONSUMER));

    let mut fixture = postponed_after_a_rewind(false);
    fixture.run(claim_all()).unwrap();
    assert_eq!(fixture.forge(claim("a"), delivers(FIRST_OVERFLOW_OFFSET, 2)), Err(IN_ORDER));
}
