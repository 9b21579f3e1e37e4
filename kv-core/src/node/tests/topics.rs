//! Tests the shard leader's role in topics: long polls for messages, lookups that miss the cache, and expiry.

use std::assert_matches;

use super::*;
use crate::model::{
    command::{Transacted, Transaction},
    topic::{Awaited, Head, Limits, Name, Partition, Publishing, TopicAction, TopicCommand, Wait},
    types::Ttl,
};

struct Fixture {
    cluster: Cluster,
    partition: Partition,
    shard: ShardId,
    node: NodeId,
}

fn group() -> Name {
    Name::new("g").unwrap()
}

fn append(count: usize) -> TopicAction {
    TopicAction::Append(vec![Value::new("m").unwrap(); count])
}

fn claim() -> TopicAction {
    TopicAction::Claim { group: group(), count: 1, visibility: Ttl::from_millis(1_000).unwrap() }
}

impl Fixture {
    fn new(nodes: u64, limits: Limits, settings: Settings) -> Self {
        let mut cluster = Cluster::start(nodes, 1, &settings);
        let partition = Partition::new(&group(), 0).unwrap();
        cluster.raise_level();
        let (shard, node) = cluster.shard_and_leader(partition.head());
        let head = Head { limits, groups: vec![group()], ..Head::default() };
        let create = Write {
            key: partition.head().clone(),
            action: Action::Put(Value::new(head.encode()).unwrap()),
            ..write("-", "")
        };
        cluster.answer(node, shard, put(create, Durability::Sync)).unwrap();
        Self { cluster, partition, shard, node }
    }

    fn ask(&mut self, operation: Operation) -> RequestId {
        let request = self.cluster.ask(self.node, self.shard, operation);
        self.cluster.settle();
        request
    }

    fn send(&mut self, action: TopicAction) -> RequestId {
        let topic = Some(Box::new(TopicCommand { partition: self.partition.clone(), topic_id: 0, action }));
        self.ask(Operation::Transact(Box::new(Transaction { topic, ..Transaction::default() })))
    }

    fn run(&mut self, action: TopicAction) {
        let request = self.send(action);
        let answer = &self.cluster.hooks.replies[&request];
        assert_matches!(answer, Ok(Answer::Transacted(done)) if matches!(**done, Transacted::Committed { .. }));
    }

    fn wait(&mut self, awaited: Awaited) -> RequestId {
        let wait =
            Wait { partition: self.partition.clone(), topic_id: 0, awaited, count: 1, millis: 2_000, last_hash: None };
        self.ask(Operation::AwaitMessages(Box::new(wait)))
    }

    /// Starts a subscriber's long poll at `offset`, whose response can include the messages themselves.
    fn follow(&mut self, topic_id: u64, offset: u64) -> RequestId {
        let partition = self.partition.clone();
        let awaited = Awaited::Offset(offset);
        let wait = Wait { partition, topic_id, awaited, count: 1, millis: 2_000, last_hash: Some(0) };
        self.ask(Operation::AwaitMessages(Box::new(wait)))
    }

    /// Starts a subscriber's long poll, and returns the number of messages included in the immediate response. Returns
    /// `None` if the response only signals that messages are available.
    fn inline_message_count(&mut self, topic_id: u64, offset: u64) -> Option<usize> {
        let wait = self.follow(topic_id, offset);
        match &self.cluster.hooks.replies[&wait] {
            Ok(Answer::Messages(messages)) => Some(messages.len()),
            Ok(Answer::Awaited(true)) => None,
            other => panic!("{other:?}"),
        }
    }

    fn woken<const N: usize>(&self, waits: [RequestId; N]) -> [bool; N] {
        waits.map(|wait| self.cluster.hooks.replies.get(&wait) == Some(&Ok(Answer::Awaited(true))))
    }

    fn head(&mut self) -> Head {
        let get = Operation::Get { key: self.partition.head().clone(), consistency: Consistency::Linearizable };
        let Ok(Answer::Got { entry, .. }) = self.cluster.answer(self.node, self.shard, get) else { panic!("no read") };
        Head::decode(entry.unwrap()).unwrap()
    }
}

#[test]
fn a_message_wakes_all_subscribers_and_one_consumer_and_the_next_when_it_is_due_again() {
    let mut fixture = Fixture::new(3, Limits::default(), Settings::default());
    let consumers = [(); 4].map(|()| fixture.wait(Awaited::Claimable(group())));
    let subscribers = [(); 2].map(|()| fixture.wait(Awaited::Offset(0)));
    assert_eq!((fixture.woken(consumers), fixture.woken(subscribers)), ([false; 4], [false; 2]));
    fixture.run(append(1));
    assert_eq!((fixture.woken(consumers), fixture.woken(subscribers)), ([true, false, false, false], [true; 2]));
    fixture.run(claim());
    fixture.cluster.run_ticks(18);
    assert_eq!(fixture.woken(consumers), [true, false, false, false]);
    while fixture.woken([consumers[1]]) == [false] {
        assert!(!fixture.cluster.hooks.replies.contains_key(&consumers[1]));
        fixture.cluster.run_ticks(1);
    }
    assert_eq!(fixture.woken(consumers), [true, true, false, false]);
    fixture.cluster.run_ticks(2);
    assert_eq!(fixture.woken(consumers), [true; 4], "the second has not claimed it");
}

#[test]
fn a_wait_ends_on_timeout_leadership_loss_and_topic_deletion() {
    let mut fixture = Fixture::new(3, Limits::default(), Settings::default());
    let wait = fixture.wait(Awaited::Claimable(group()));
    fixture.cluster.run_ticks(41);
    assert_eq!(fixture.cluster.hooks.replies[&wait], Ok(Answer::Awaited(false)));
    let wait = fixture.wait(Awaited::Offset(0));
    let to = NodeId(fixture.node.0 % 3 + 1);
    fixture.ask(Operation::TransferLeader { to });
    assert!(fixture.cluster.hooks.replies[&wait].is_err());
    fixture.node = to;
    let waits = [fixture.wait(Awaited::Offset(0)), fixture.wait(Awaited::Claimable(group()))];
    fixture.run(TopicAction::Close);
    assert_eq!(fixture.woken(waits), [true; 2]);
}

#[test]
fn all_messages_that_are_due_expire_in_one_tick() {
    let mut fixture =
        Fixture::new(3, Limits { age_max: Ttl::from_millis(1_000).ok(), ..Limits::default() }, Settings::default());
    (0..20).for_each(|_| fixture.run(append(128)));
    fixture.cluster.run_ticks(18);
    assert_eq!(fixture.head().stored.count(), 2_560);
    fixture.cluster.run_ticks(4);
    let head = fixture.head();
    assert_eq!((head.stored.count(), head.bytes, head.dropped), (0, 0, 2_560));
}

#[test]
fn commands_and_waits_fetch_the_keys_that_they_compute() {
    let limits = Limits { messages_max: 9, drops_oldest: true, ..Limits::default() };
    let mut fixture = Fixture::new(1, limits, Settings { active_bytes_max: 4_000, ..Settings::default() });
    fixture.run(append(9));
    fixture.ask(put(write("filler", &"v".repeat(5_000)), Durability::Sync));
    fixture.cluster.stores[&fixture.node].is_cold.set(true);
    let wait = fixture.wait(Awaited::Claimable(group()));
    let sent = fixture.send(append(2));
    fixture.send(claim());
    let mut fetched = Vec::new();
    while let Some(fetch) = fixture.cluster.hooks.fetches.pop() {
        fetched.push(format!("{:?}", fetch.lookup));
        fixture.cluster.push_input(fixture.node, Input::Fetched(Box::new(fetch)));
        fixture.cluster.settle();
    }
    assert_eq!(fixture.woken([wait]), [true]);
    assert!(fixture.cluster.hooks.replies[&sent].is_ok());
    let was_fetched = |end: &str| fetched.iter().any(|key| key.contains(end));
    assert_eq!(
        ["}head", "}extra", "}g/g", "000\"", "001\"", "003\""].map(was_fetched),
        [true, true, true, true, true, false],
        "{fetched:?}"
    );
}

fn delayed(count: usize, bytes: usize) -> TopicAction {
    let messages = vec![Value::new(vec![b'm'; bytes]).unwrap(); count];
    TopicAction::Publish(Publishing { messages, delay: Some(Ttl::clamped(1_000)), id: None })
}

#[test]
fn all_timers_that_are_due_fire_in_one_tick_and_wake_a_consumer() {
    let mut fixture = Fixture::new(3, Limits::default(), Settings::default());
    (0..20).for_each(|_| fixture.run(delayed(128, 1)));
    (0..12).for_each(|_| fixture.run(delayed(1, 1_000_000)));
    let wait = fixture.wait(Awaited::Claimable(group()));
    fixture.cluster.run_ticks(18);
    assert_eq!(fixture.woken([wait]), [false]);
    assert_eq!(fixture.head().next, 0);

    fixture.cluster.run_ticks(4);
    assert_eq!((fixture.head().next, fixture.woken([wait])), (2_572, [true]));
}

#[test]
fn due_messages_take_only_the_free_space_that_the_disk_has_reported() {
    let mut fixture =
        Fixture::new(1, Limits::default(), Settings { disk_reserve_bytes: 12_000_000, ..Settings::default() });
    (0..10).for_each(|_| fixture.run(delayed(1, 100_000)));

    // After three quarters of the reserve and twice the memtable size, the remaining space fits two copies of only a
    // few messages.
    fixture.cluster.push_input(fixture.node, Input::DiskFree { bytes: 12_000_000 });
    fixture.cluster.run_ticks(40);
    let appended = fixture.head().next;
    assert!((1..=5).contains(&appended), "{appended}");

    fixture.cluster.push_input(fixture.node, Input::DiskFree { bytes: 1 << 30 });
    fixture.cluster.run_ticks(2);
    assert_eq!(fixture.head().next, 10);
}

#[test]
fn commands_on_a_huge_head_are_all_answered() {
    let mut fixture = Fixture::new(1, Limits::default(), Settings::default());
    fixture.ask(put(
        Write { key: fixture.partition.head().clone(), ..write("-", &"h".repeat(1_000_000)) },
        Durability::Sync,
    ));

    let topic = Some(Box::new(TopicCommand { partition: fixture.partition.clone(), topic_id: 0, action: append(1) }));
    let operation = Operation::Transact(Box::new(Transaction { topic, ..Transaction::default() }));
    let requests = [(); 20].map(|()| fixture.cluster.ask(fixture.node, fixture.shard, operation.clone()));
    fixture.cluster.run_ticks(4);
    assert!(requests.iter().all(|request| fixture.cluster.hooks.replies[request].is_ok()));
}

#[test]
fn a_wait_returns_no_messages_across_a_gap_or_from_another_topic() {
    let limits = Limits { messages_max: 2, drops_oldest: true, ..Limits::default() };
    let mut fixture = Fixture::new(1, limits, Settings::default());
    fixture.run(append(2));
    fixture.run(append(1));

    let counts = [0, 1, 2, 4, u64::MAX].map(|offset| fixture.inline_message_count(0, offset));
    assert_eq!(counts, [None, Some(2), Some(1), None, None]);
    assert_eq!(fixture.inline_message_count(7, 1), None);
}

#[test]
fn the_messages_of_a_wait_are_bounded_in_number_bytes_and_copies() {
    let mut fixture = Fixture::new(1, Limits::default(), Settings::default());
    fixture.run(append(128));
    fixture.run(append(1));
    assert_eq!([0, 1].map(|offset| fixture.inline_message_count(0, offset)), [None, Some(128)]);

    let crowd = [(); 300].map(|()| fixture.follow(0, 129));
    fixture.run(TopicAction::Append(vec![Value::new(vec![0; 4_095]).unwrap()]));
    assert_eq!(fixture.woken(crowd), [true; 300]);
    assert_eq!([128, 129].map(|offset| fixture.inline_message_count(0, offset)), [None, Some(1)]);
}
