//! Tests of the topic logic on a plain key-value map. This file covers level 3, [`timers`] covers level 4, and
//! [`listed`] covers level 5.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

mod listed;
mod timers;

use crate::model::{
    codec::{Reader, hex},
    level::Level,
    refusal::Refusal,
    topic::*,
    types::{Entry, Key, LogTime, Revision, Ttl, Value},
};

const QUEUE: Limits =
    Limits { messages_max: 0, bytes_max: 0, age_max: None, attempts_max: 0, drops_oldest: false, is_queue: true };

fn name(text: &str) -> Name {
    Name::new(text.to_owned()).unwrap()
}

fn partition() -> Partition {
    Partition::new(&name("t"), 0).unwrap()
}

fn second() -> Ttl {
    Ttl::from_millis(1_000).unwrap()
}

#[derive(Default)]
struct Shard {
    entries: BTreeMap<Key, Entry>,
    deadlines: BTreeMap<Key, u64>,
    revision: Revision,
    level: Level,
    seconds: u64,
    lookups: usize,
}

impl Shard {
    fn new(limits: Limits) -> Self {
        let mut shard = Self { level: Level::TOPICS, ..Self::default() };
        shard.put(
            partition().head().clone(),
            Value::new(Head { topic_id: 7, limits, ..Head::default() }.encode()).unwrap(),
        );
        shard
    }

    fn put(&mut self, key: Key, value: Value) {
        self.revision = self.revision.next();
        self.entries.insert(key, Entry { revision: self.revision, value });
    }

    fn write(&mut self, write: PlannedWrite) {
        match write {
            PlannedWrite::Put(key, value, Some(ttl)) => {
                self.deadlines.insert(key.clone(), 1_000 * self.seconds + ttl.millis());
                self.put(key, value);
            }
            PlannedWrite::Put(key, value, None) | PlannedWrite::PutGroup(key, value) => self.put(key, value),
            PlannedWrite::Delete(key) => {
                self.deadlines.remove(&key);
                self.entries.remove(&key);
            }
        }
    }

    fn apply_context(&self) -> Moment {
        Moment { time: LogTime(self.seconds * 1_000_000), revision: self.revision.next(), level: self.level }
    }

    /// Returns the keys that a replica would prefetch for a log entry with these commands.
    fn prefetch(&self, actions: &[TopicAction]) -> BTreeSet<Key> {
        let actions: Vec<_> = actions.iter().collect();
        let mut prefetched = BTreeSet::new();
        prefetch_keys(&partition(), &actions, &[], self.apply_context(), &mut |key| {
            prefetched.insert(key.clone());
            self.entries.get(key).cloned()
        });
        prefetched
    }

    /// Runs the commands of one log entry, asserting that they only read keys in `prefetched`.
    fn run_with(&mut self, prefetched: &BTreeSet<Key>, actions: impl IntoIterator<Item = TopicAction>) {
        for action in actions {
            let plan =
                TopicCommand { partition: partition(), topic_id: 7, action }.plan(self.apply_context(), &mut |key| {
                    assert!(prefetched.contains(key), "{key:?} at {:?}", self.level);
                    self.entries.get(key).cloned()
                });
            plan.writes.into_iter().for_each(|write| self.write(write));
        }
    }

    /// Runs one command and applies its writes. Also checks that the command and its result survive an encoding round
    /// trip, and that every key it reads was prefetched.
    fn run(&mut self, action: TopicAction) -> Result<TopicResult, Refusal> {
        let command = TopicCommand { partition: partition(), topic_id: 7, action };
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        assert!(bytes.len() <= command.bytes_about() + partition().head().as_bytes().len());
        assert_eq!(TopicCommand::decode(&mut Reader::new(bytes.into())).unwrap(), command);

        let prefetched = self.prefetch(std::slice::from_ref(&command.action));
        let moment = self.apply_context();
        self.lookups = 0;
        let Plan { writes, result } = command.plan(moment, &mut |key| {
            assert!(prefetched.contains(key), "{key:?} of {command:?}");
            self.lookups += 1;
            self.entries.get(key).cloned()
        });
        assert!(writes.is_empty() || matches!(result, Ok(_) | Err(Refusal::Again)));

        writes.into_iter().for_each(|write| self.write(write));
        result.inspect(|result| {
            let mut bytes = Vec::new();
            result.encode(&mut bytes);
            assert_eq!(
                (bytes.len(), &TopicResult::decode(&mut Reader::new(bytes.into())).unwrap()),
                (result.bytes(), result)
            );
        })
    }

    fn append(&mut self, count: usize, bytes: usize) -> Result<TopicResult, Refusal> {
        self.run(TopicAction::Append(vec![Value::new(vec![b'm'; bytes]).unwrap(); count]))
    }

    fn claim(&mut self, group: &str, count: u32) -> Claimed {
        match self.run(TopicAction::Claim { group: name(group), count, visibility: second() }) {
            Ok(TopicResult::Claimed(claimed)) => *claimed,
            other => panic!("{other:?}"),
        }
    }

    fn ack(&mut self, group: &str, claimed: &Claimed, verdict: Verdict) -> Result<TopicResult, Refusal> {
        let settlements =
            claimed.deliveries.iter().map(|&(offset, _)| Settlement { offset, token: claimed.token, verdict });
        self.run(TopicAction::Ack(name(group), settlements.collect()))
    }

    fn consume(&mut self, group: &str, count: u32) {
        let claimed = self.claim(group, count);
        self.ack(group, &claimed, Verdict::Done).unwrap();
    }

    fn head(&self) -> Head {
        Head::decode(self.entries[partition().head()].clone()).unwrap()
    }

    /// Returns the offsets of the partition's stored messages. Also asserts that the partition's metadata lists the
    /// same offsets and the correct total size.
    fn messages(&self) -> Vec<u64> {
        let sized = |(key, entry): (&Key, &Entry)| {
            Some((Partition::of_message(key.as_bytes())?.1, entry.value.as_bytes().len() as u64))
        };
        let (offsets, bytes): (Vec<_>, Vec<_>) = self.entries.iter().filter_map(sized).unzip();
        assert_eq!(
            (self.head().stored.from(0).collect::<Vec<_>>(), self.head().bytes),
            (offsets.clone(), bytes.iter().sum())
        );
        offsets
    }
}

#[test]
fn keys_and_records_have_their_stored_form() {
    let last = Partition::new(&name("a.b"), 63).unwrap();
    assert_eq!(last.message(120).as_bytes(), "topics/a.b/{a.b/63}m/00000000000000000120");
    assert_eq!(Partition::of_message(last.message(u64::MAX).as_bytes()), Some((last, u64::MAX)));
    for other in
        ["topics/a/{b/0}head", "topics/a/{a/00}head", "topics/a/{a/64}head", "topics//{/0}head", "topics/a/{a/0}heads"]
    {
        assert_eq!(Partition::of_head(other.into()), None, "{other}");
    }
    let mut shard = Shard::new(Limits { messages_max: 9, attempts_max: 3, ..QUEUE });
    shard.append(2, 5).unwrap();
    let token = hex(&shard.claim("g", 1).token.to_le_bytes());
    let record = |key: &Key| hex(shard.entries[key].value.as_bytes());
    assert_eq!(record(partition().head()), "ff5448310700000000000000090000030001020a0000010001010167");
    assert_eq!(
        record(&partition().group(&name("g"))),
        format!("ff5447310501000000000000000000{token}40420f00000000000100000000000000")
    );
}

#[test]
fn a_delivery_is_valid_until_another_claim_takes_it() {
    let mut shard = Shard::new(QUEUE);
    shard.append(1, 1).unwrap();
    let slow = shard.claim("g", 1);
    shard.seconds = 1;
    shard.ack("g", &slow, Verdict::Extend(second())).unwrap();
    assert_eq!(shard.claim("g", 1).deliveries, []);
    shard.seconds = 2;
    shard.append(1, 1).unwrap();
    let next = shard.claim("g", 2);
    assert_eq!(next.deliveries, [(0, 2), (1, 1)]);
    for disposition in [Verdict::Done, Verdict::Extend(second()), Verdict::RetryAfter(second())] {
        assert_eq!(shard.ack("g", &slow, disposition), Err(Refusal::Late));
    }
    shard.ack("g", &next, Verdict::Release).unwrap();
    let next = shard.claim("g", 2);
    assert_eq!(next.deliveries, [(0, 2), (1, 1)]);
    shard.ack("g", &next, Verdict::RetryAfter(second())).unwrap();
    assert_eq!(shard.ack("g", &Claimed { token: 0, ..next }, Verdict::Done), Err(Refusal::Late));
}

#[test]
fn a_dead_message_keeps_only_itself_and_costs_no_lookups() {
    let mut shard = Shard::new(Limits { messages_max: 101, attempts_max: 1, ..QUEUE });
    shard.append(1, 1).unwrap();
    shard.claim("g", 1);
    shard.seconds = 1;
    for _ in 0..20 {
        shard.append(100, 1).unwrap();
        assert_eq!(shard.append(1, 1), Err(Refusal::Full));
        shard.consume("g", 100);
    }
    shard.append(1, 1).unwrap();
    assert_eq!((shard.claim("new", 5).deliveries, shard.lookups), (vec![(0, 1), (2_001, 1)], 2));
    shard.run(TopicAction::RetryDead(name("g"), vec![0, 0, 5])).unwrap();
    assert_eq!(shard.claim("g", 1).deliveries, [(0, 1)]);
}

#[test]
fn pending_and_dead_messages_and_groups_are_bounded() {
    let mut shard = Shard::new(Limits { attempts_max: 1, ..QUEUE });
    (0..17).for_each(|_| drop(shard.append(128, 1).unwrap()));
    for (seconds, first) in [(0, (0, 1)), (1, (1_024, 1)), (2, (1_024, 2))] {
        shard.seconds = seconds;
        let deliveries: Vec<_> = (0..9).flat_map(|_| shard.claim("g", 128).deliveries).collect();
        assert_eq!((deliveries.len(), deliveries[0]), (PENDING_MAX, first));
    }
    assert_eq!(
        shard.run(TopicAction::RetryDead(name("g"), vec![0])),
        Ok(TopicResult::Done { count: 0, needs_sweep: false })
    );
    shard.run(TopicAction::DiscardDead(name("g"), vec![0, 1_024])).unwrap();
    assert_eq!(shard.messages(), Vec::from_iter(1..17 * 128));
    (1..GROUPS_MAX).for_each(|group| drop(shard.claim(&group.to_string(), 0)));
    assert_eq!(
        shard.run(TopicAction::Claim { group: name("x"), count: 0, visibility: second() }),
        Err(Refusal::TooManyGroups)
    );
}

#[test]
fn old_messages_are_deleted_in_batches_and_a_queue_without_groups_keeps_all() {
    let mut shard = Shard::new(Limits { bytes_max: 400, ..QUEUE });
    shard.claim("slow", 0);
    for _ in 0..4 {
        shard.append(100, 1).unwrap();
        shard.consume("quick", 100);
    }
    assert_eq!((shard.append(1, 300), shard.append(1, 401)), (Err(Refusal::Full), Err(Refusal::NeverFits)));
    assert_eq!(
        shard.run(TopicAction::RemoveGroup(name("slow"))),
        Ok(TopicResult::Done { count: 1, needs_sweep: true })
    );
    assert_eq!((shard.append(1, 300), shard.append(1, 300)), (Err(Refusal::Again), Ok(TopicResult::Appended(400))));
    shard.run(TopicAction::Sweep).unwrap();
    shard.run(TopicAction::RemoveGroup(name("quick"))).unwrap();
    assert_eq!((shard.messages(), shard.head().dropped), (vec![400], 0));
}

#[test]
fn the_sweep_is_prefetched_if_one_entry_adds_and_removes_a_group() {
    for level in [Level::TOPICS, Level::TOPIC_TIMERS, Level::LISTED_RETRIES] {
        let mut shard = Shard { level, ..Shard::new(QUEUE) };
        shard.claim("stays", 1);
        let claim = TopicAction::Claim { group: name("new"), count: 1, visibility: second() };
        let actions = [claim, TopicAction::RemoveGroup(name("new"))];

        let prefetched = shard.prefetch(&actions);
        shard.run_with(&prefetched, actions);
    }
}

#[test]
fn commands_are_prefetched_if_their_entry_creates_the_topic() {
    for level in [Level::TOPICS, Level::TOPIC_TIMERS, Level::LISTED_RETRIES] {
        let claim = TopicAction::Claim { group: name("new"), count: 1, visibility: second() };
        let actions = [claim, TopicAction::Configure(Limits::default())];

        let prefetched = Shard { level, ..Shard::default() }.prefetch(&actions);
        Shard { level, ..Shard::new(QUEUE) }.run_with(&prefetched, actions);
    }
}

#[test]
fn the_deliveries_of_a_restored_group_are_void_and_due() {
    let mut shard = Shard::new(QUEUE);
    shard.append(1, 1).unwrap();
    let before = shard.claim("g", 1);
    let cursor = Cursor::behind(0, &shard.entries[&partition().message(0)]);
    let fits = |shard: &Shard| cursor.fits(&shard.head(), shard.entries.get(&partition().message(0)));
    assert!(fits(&shard));
    assert!(!fits(&Shard::new(QUEUE)));
    shard.entries.clone().into_iter().for_each(|(key, entry)| shard.put(key, entry.value));
    assert_eq!((shard.ack("g", &before, Verdict::Done), fits(&shard)), (Err(Refusal::Late), false));
    assert_eq!(shard.claim("g", 1).deliveries, [(0, 2)]);
}

#[test]
fn a_message_whose_key_is_gone_does_not_fill_the_topic() {
    let mut shard = Shard::new(Limits { messages_max: 3, ..Limits::default() });
    shard.append(3, 4).unwrap();
    (0..3).for_each(|offset| drop(shard.entries.remove(&partition().message(offset))));
    shard.append(1, 4).unwrap();
    let expired = [ExpiredKey::Message { offset: 2, bytes: 4 }];
    let writes =
        after_expiry(&partition(), &expired, shard.apply_context(), &mut |key| shard.entries.get(key).cloned());
    writes.into_iter().for_each(|write| shard.write(write));
    assert_eq!((shard.messages(), shard.head().dropped), (vec![3], 3));
}

proptest! {
    #[test]
    fn offsets_are_a_set(toggled in prop::collection::vec(0..24_u64, 0..80), from in 0..24_u64) {
        let mut offsets = Offsets::default();
        let mut set = BTreeSet::new();
        let mut bytes = Vec::new();
        for offset in toggled {
            prop_assert_eq!(offsets.remove(offset), set.contains(&offset));
            if !set.remove(&offset) {
                offsets.insert(offset);
                set.insert(offset);
            }
        }
        prop_assert!(offsets.from(from).eq(set.range(from..).copied()));
        prop_assert_eq!(offsets.count_from(from), set.range(from..).count() as u64);
        offsets.encode(&mut bytes);
        prop_assert_eq!(Offsets::decode(&mut Reader::new(bytes.into()), 24), Ok(offsets));
    }

    #[test]
    fn altered_records_are_refused_or_stay_readable(is_head: bool, at: prop::sample::Index, bytes in prop::collection::vec(any::<u8>(), 0..3)) {
        let mut shard = Shard::new(Limits { messages_max: 6, attempts_max: 1, drops_oldest: true, ..QUEUE });
        shard.append(6, 2).unwrap();
        let claimed = shard.claim("g", 2);
        shard.consume("g", 1);
        let key = if is_head { partition().head().clone() } else { partition().group(&name("g")) };
        let mut record = shard.entries[&key].value.as_bytes().to_vec();
        let at = at.index(record.len());
        record.splice(at..=at, bytes);
        shard.entries.get_mut(&key).unwrap().value = Value::new(record).unwrap();
        let claim = TopicAction::Claim { group: name("g"), count: 1, visibility: second() };
        if shard.run(claim.clone()).is_ok() {
            let results = [shard.append(3, 2), shard.ack("g", &claimed, Verdict::RetryAfter(second())), shard.run(claim)];
            prop_assert!(!results.contains(&Err(Refusal::Damaged)));
        }
    }
}
