//! Tests keys locked by a cross-shard transaction: how requests and expiries interact with the lock, and what happens
//! when the coordinator shuts down.
//!
//! The transactions are real. A lock stays in place because the test delays the two-phase commit steps that would
//! release it.

use std::assert_matches;

use super::*;
use crate::model::{
    command::{
        Lifetime, Mutation, Transacted, Transaction,
        two_phase::{OnConflict, Prepare, Step, StepAnswer, TransactionId},
    },
    ring,
    types::{Sequence, SessionId, Ttl},
};

/// The staleness bound for bounded reads in these tests, equal to two ticks.
const BOUND_MICROS: u64 = 100_000;
const BOUNDED: Consistency = Consistency::Bounded { age_micros_max: BOUND_MICROS };

/// A three-node cluster with two shards that have different leaders.
struct Fixture {
    cluster: Cluster,
    /// The shard that decides the outcome of the test's transaction. It holds the key "home", and is led by the
    /// fixture's `coordinator` node.
    primary: ShardId,
    coordinator: NodeId,
    /// The shard in which the test's transaction locks a key. It is led by the fixture's `leader` node, while the
    /// `follower` node leads no data shard.
    shard: ShardId,
    leader: NodeId,
    follower: NodeId,
    /// The key that the test's transactions lock. Its initial value is "old". The fixture's `free` key is in the same
    /// shard, but is never locked.
    locked: String,
    free: String,
}

impl Fixture {
    fn new(settings: &Settings) -> Self {
        let mut cluster = Cluster::start(3, 2, settings);
        cluster.raise_level();
        let (primary, coordinator) = cluster.shard_and_leader(&key("home"));
        let names = (0..100).map(|number| format!("k{number}"));
        let mut names = names.filter(|name| cluster.shard_and_leader(&key(name)).0 != primary);
        let locked = names.next().unwrap();
        let free = names.next().unwrap();
        let (shard, leader) = cluster.shard_and_leader(&key(&locked));
        assert_ne!(leader, coordinator, "steps must cross the network");
        let follower = *cluster.nodes.keys().find(|node| ![leader, coordinator].contains(node)).unwrap();
        let mut fixture = Self { cluster, primary, coordinator, shard, leader, follower, locked, free };
        fixture.write(write(&fixture.locked, "old"));
        fixture
    }

    /// Sends an operation to the replica on `node` of the shard that holds the locked key. Then runs the cluster until
    /// it is idle, without ticking.
    fn ask(&mut self, node: NodeId, operation: Operation) -> RequestId {
        let id = self.cluster.ask(node, self.shard, operation);
        self.cluster.settle();
        id
    }

    #[track_caller]
    fn reply(&self, id: RequestId) -> &Result<Answer, Error> {
        self.cluster.hooks.replies.get(&id).expect("answered")
    }

    #[track_caller]
    fn assert_waits(&self, id: RequestId) {
        assert_eq!(self.cluster.hooks.replies.get(&id), None, "it must wait");
    }

    #[track_caller]
    fn assert_overloaded(&self, id: RequestId) {
        let error = self.cluster.hooks.replies.get(&id).expect("refused at once").as_ref().unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Overloaded, Outcome::NotApplied));
    }

    /// Performs a sync write, and asserts that it succeeds without waiting.
    #[track_caller]
    fn write(&mut self, write: Write) {
        let id = self.ask(self.leader, put(write, Durability::Sync));
        self.reply(id).as_ref().unwrap();
    }

    /// Performs a linearizable get, and asserts that it completes without waiting.
    #[track_caller]
    fn read(&mut self, name: String) -> Option<String> {
        let id = self.ask(self.leader, get(&name, Consistency::Linearizable));
        value_of(self.reply(id))
    }

    fn status(&self) -> ShardStatus {
        self.cluster.nodes[&self.leader].shard_status(self.shard).unwrap()
    }

    /// Starts a cross-shard transaction that writes the key "home" and reads the fixture's `locked` key. If `value` is
    /// given, the transaction also writes it to the `locked` key.
    fn begin(&mut self, value: Option<&str>) -> RequestId {
        let set = |name: &str, value: &str| Mutation {
            key: key(name),
            put: Some((Value::new(value.to_owned()).unwrap(), Lifetime::Forever)),
        };
        let mutations = [set("home", "new")].into_iter().chain(value.map(|value| set(&self.locked, value))).collect();
        let transaction = Transaction { mutations, reads: vec![key(&self.locked)], ..Transaction::default() };
        let id = self.cluster.ask(self.coordinator, self.primary, Operation::Transact(Box::new(transaction)));
        self.cluster.settle();
        id
    }

    /// Returns the revision of a committed transaction's last write, and the entry that the transaction read.
    #[track_caller]
    fn committed(&self, id: RequestId) -> (Revision, Option<Entry>) {
        let Ok(Answer::Transacted(transacted)) = self.reply(id) else { panic!("{:?}", self.reply(id)) };
        let Transacted::Committed { revisions, reads: Some(reads), .. } = &**transacted else {
            panic!("{transacted:?}")
        };
        (*revisions.last().unwrap(), reads[0].clone())
    }

    /// Commits a transaction on the `locked` key, but leaves its lock in place until [`Self::unlock`] is called.
    fn lock(&mut self, value: Option<&str>) -> Revision {
        self.cluster.delay(frees_locks);
        let id = self.begin(value);
        self.committed(id).0
    }

    fn unlock(&mut self) {
        self.cluster.end_delay();
        self.cluster.settle();
    }
}

fn is_step(_to: NodeId, message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Step { .. })
}

fn frees_locks(_to: NodeId, message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Step { step, .. } if matches!(**step, Step::Finish(_) | Step::Resolve(_)))
}

fn put_with_ttl(name: &str, millis: u64) -> Write {
    let action = Action::PutWithTtl(Value::new("mortal").unwrap(), Ttl::from_millis(millis).unwrap());
    Write { action, ..write(name, "") }
}

#[test]
fn a_leader_that_applies_its_log_again_acknowledges_no_write_early() {
    // Each turn applies about one of these writes, so replay takes many turns to reach the lock.
    let mut fixture = Fixture::new(&Settings { apply_bytes_max: 1_000, ..Settings::default() });
    let before = fixture.status();
    for _ in 0..40 {
        fixture.write(write(&fixture.free, &"v".repeat(1_000)));
    }
    let before_lock = fixture.status().applied;
    fixture.lock(Some("new"));
    fixture.cluster.hooks.waits_for_inputs = true;
    let reason = "a test says so".to_owned();
    let failed = CheckpointEvent::TreeFailed { shard: fixture.shard, replica: before.replica, reason };
    fixture.cluster.inputs.get_mut(&fixture.leader).unwrap().push(Input::Checkpoint(Box::new(failed)));
    fixture.cluster.settle();

    // Replay has reached the leader's term, but neither the state nor the leader's bookkeeping shows the lock yet.
    let is_mid_replay = |status: ShardStatus| {
        status.live && status.term == before.term && (before.applied..before_lock).contains(&status.applied)
    };
    assert!(is_mid_replay(fixture.status()), "{:?}", fixture.status());
    let asked = fixture.ask(fixture.leader, put(write(&fixture.locked, "async"), Durability::Async));
    assert!(is_mid_replay(fixture.status()), "{:?}", fixture.status());
    fixture.assert_waits(asked);
    fixture.cluster.run_ticks(60);
    assert_eq!(fixture.status().applied, fixture.status().last_index);
    fixture.assert_waits(asked);

    fixture.unlock();
    assert_matches!(fixture.reply(asked), Ok(Answer::Written { .. }), "{:?}", fixture.reply(asked));
    assert_eq!(fixture.read(fixture.locked.clone()).as_deref(), Some("async"));
    let later = fixture.ask(fixture.leader, put(write(&fixture.locked, "later"), Durability::Async));
    assert_matches!(fixture.reply(later), Ok(Answer::Accepted { .. }), "the state has caught up");
}

#[test]
fn a_repeated_prepare_gets_its_lock_although_a_write_waits_for_it() {
    let mut fixture = Fixture::new(&Settings::default());
    let owner = TransactionId {
        primary: ring::position(b"home"),
        session: SessionId::default(),
        sequence: Sequence(1),
        digest: Default::default(),
        user: Default::default(),
    };
    let part = Transaction { reads: vec![key(&fixture.locked)], ..Transaction::default() };
    let prepare = Step::Prepare(Prepare { owner, part, read_bytes_max: 100, on_conflict: OnConflict::Refuse });
    let assert_granted = |fixture: &mut Fixture| {
        let id = fixture.ask(fixture.leader, Operation::Step(Box::new(prepare.clone())));
        assert_matches!(fixture.reply(id), Ok(Answer::Stepped(answer)) if matches!(**answer, StepAnswer::Granted(_)));
    };

    assert_granted(&mut fixture);
    let put = Operation::Write { write: write(&fixture.locked, "new"), durability: None };
    let put = fixture.ask(fixture.leader, put);
    fixture.assert_waits(put);
    assert_granted(&mut fixture);
}

#[test]
fn a_locked_due_key_delays_no_other_expiry_and_causes_no_log_entries() {
    let mut fixture = Fixture::new(&Settings::default());
    fixture.write(put_with_ttl(&fixture.locked, 100));
    fixture.write(put_with_ttl(&fixture.free, 300));
    fixture.lock(None);
    fixture.cluster.run_ticks(10);
    assert_eq!(fixture.read(fixture.free.clone()), None);
    assert_eq!(fixture.read(fixture.locked.clone()).as_deref(), Some("mortal"));
    let last_index = fixture.status().last_index;
    fixture.cluster.run_ticks(10);
    assert_eq!(fixture.status().last_index, last_index, "an expiry would do nothing");
    fixture.unlock();
    fixture.cluster.run_ticks(1);
    assert_eq!(fixture.read(fixture.locked.clone()), None);
}

#[test]
fn a_key_that_fell_due_under_a_lock_expires_before_the_next_transaction_gets_it() {
    let mut fixture = Fixture::new(&Settings::default());
    fixture.write(put_with_ttl(&fixture.locked, 100));
    fixture.lock(None);
    fixture.cluster.run_ticks(5);
    fixture.unlock();
    // No tick runs between the unlock and the next transaction's request for the key.
    let next = fixture.begin(None);
    fixture.cluster.run_ticks(10);
    assert_eq!(fixture.committed(next).1, None, "a row of transactions could keep the key for ever");
}

#[test]
fn at_most_half_of_a_shards_requests_wait_for_locks_and_more_are_rejected() {
    let mut fixture = Fixture::new(&Settings { waiting_requests_max: 16, ..Settings::default() });
    let leader = fixture.leader;
    let name = fixture.locked.clone();
    // The second round only succeeds if the first one released all of its capacity.
    for _ in 0..2 {
        fixture.lock(Some("new"));
        let mut waiting = Vec::new();
        for _ in 0..4 {
            waiting.push(fixture.ask(leader, get(&name, Consistency::Linearizable)));
            waiting.push(fixture.ask(leader, put(write(&name, "waited"), Durability::Sync)));
        }
        waiting.iter().for_each(|id| fixture.assert_waits(*id));
        for operation in [
            get(&name, Consistency::Linearizable),
            put(write(&name, "refused"), Durability::Sync),
            put(write(&name, "refused"), Durability::Async),
        ] {
            let id = fixture.ask(leader, operation);
            fixture.assert_overloaded(id);
        }
        // There is still capacity for other keys, and for the step that releases the lock.
        fixture.write(write(&fixture.free, "served"));
        fixture.unlock();
        assert!(waiting.iter().all(|id| fixture.reply(*id).is_ok()));
        assert_eq!(fixture.read(name.clone()).as_deref(), Some("waited"));
    }
}

#[test]
fn the_writes_that_wait_for_locks_are_bounded_in_bytes() {
    let mut fixture = Fixture::new(&Settings::default());
    fixture.lock(Some("new"));
    let leader = fixture.leader;
    let name = fixture.locked.clone();
    let large = |letter: &str| put(write(&name, &letter.repeat(1_000_000)), Durability::Sync);
    let mut waiting: Vec<_> = (0..8).map(|_| fixture.ask(leader, large("w"))).collect();
    waiting.push(fixture.ask(leader, put(write(&name, "small"), Durability::Sync)));
    let refused = fixture.ask(leader, large("r"));
    fixture.assert_overloaded(refused);
    waiting.iter().for_each(|id| fixture.assert_waits(*id));
    fixture.unlock();
    fixture.cluster.run_ticks(4);
    assert!(waiting.iter().all(|id| fixture.reply(*id).is_ok()));
    assert!(fixture.read(name).is_some_and(|value| value == "small"));
}

#[test]
fn a_coordinator_that_stops_is_idle_only_when_it_leaves_no_lock_behind() {
    // The shutdown is requested after the commit in the first case, and before the key is locked in the second.
    for picks in [frees_locks, is_step] {
        let mut fixture = Fixture::new(&Settings::default());
        let coordinator = fixture.coordinator;
        fixture.cluster.delay(picks);
        let id = fixture.begin(Some("new"));
        fixture.cluster.push_input(coordinator, Input::PrepareToStop);
        fixture.cluster.run_ticks(8);
        let node = &fixture.cluster.nodes[&coordinator];
        assert!(node.status().shards.iter().all(|shard| shard.role != Role::Leader), "it has handed all over");
        assert!(!node.is_idle(), "a step is under way");
        fixture.unlock();
        assert!(fixture.cluster.nodes[&coordinator].is_idle());
        fixture.committed(id);
        // No tick runs here, so transaction recovery can't be what unlocked the key.
        fixture.cluster.hooks.isolated = Some(coordinator);
        assert_eq!(fixture.read(fixture.locked.clone()).as_deref(), Some("new"));
    }
}

#[test]
fn a_get_after_the_commit_waits_and_has_the_revision_that_the_commit_answered() {
    let mut fixture = Fixture::new(&Settings::default());
    let revision = fixture.lock(Some("new"));
    // The shard's revision keeps advancing while the lock is held.
    fixture.write(write(&fixture.free, "meanwhile"));
    let gets = [(fixture.leader, Consistency::Linearizable), (fixture.leader, BOUNDED), (fixture.follower, BOUNDED)];
    let gets = gets.map(|(node, consistency)| fixture.ask(node, get(&fixture.locked, consistency)));
    gets.iter().for_each(|id| fixture.assert_waits(*id));
    fixture.unlock();
    fixture.cluster.run_ticks(4);
    for id in gets {
        let Ok(Answer::Got { entry, .. }) = fixture.reply(id) else { panic!("{:?}", fixture.reply(id)) };
        assert_eq!(*entry, Some(Entry { revision, value: Value::new("new").unwrap() }));
    }
}

#[test]
fn a_stale_get_of_a_locked_key_claims_neither_an_age_nor_the_revision_of_the_commit() {
    let mut fixture = Fixture::new(&Settings::default());
    let committed = fixture.lock(Some("new"));
    // Let the follower learn the age of its state, which includes the lock.
    fixture.ask(fixture.follower, get(&fixture.free, BOUNDED));
    let [free, locked] = [fixture.free.clone(), fixture.locked.clone()]
        .map(|name| fixture.ask(fixture.follower, get(&name, Consistency::Stale)));
    let free = fixture.reply(free);
    let locked = fixture.reply(locked);
    assert_matches!(free, Ok(Answer::Got { revision, age_micros: Some(_), .. }) if *revision == committed);
    assert_eq!(value_of(locked).as_deref(), Some("old"));
    assert_matches!(locked, Ok(Answer::Got { revision, age_micros: None, .. }) if *revision < committed);
}

#[test]
fn a_bounded_get_that_waited_longer_than_its_bound_needs_a_new_confirmation() {
    let mut fixture = Fixture::new(&Settings::default());
    let follower = fixture.follower;
    fixture.lock(Some("new"));
    let bounded = fixture.ask(follower, get(&fixture.locked, BOUNDED));
    fixture.assert_waits(bounded);

    // The follower receives nothing while the lock is released and the key is written again.
    fixture.cluster.end_delay();
    fixture.cluster.delay(move |to, _| to == follower);
    fixture.cluster.settle();
    fixture.write(write(&fixture.free, "its entry says that the lock is gone"));
    let first = std::mem::take(&mut fixture.cluster.hooks.delayed);
    fixture.write(write(&fixture.locked, "newest"));
    fixture.cluster.run_ticks(4);

    // The follower only learns that the lock was released. Its value was overwritten twice the staleness bound ago.
    fixture.cluster.inputs.get_mut(&follower).unwrap().extend(first.into_iter().map(|(_, input)| input));
    fixture.cluster.settle();
    let stale = fixture.ask(follower, get(&fixture.locked, Consistency::Stale));
    assert_eq!(value_of(fixture.reply(stale)).as_deref(), Some("new"));
    fixture.assert_waits(bounded);

    fixture.cluster.end_delay();
    fixture.cluster.run_ticks(4);
    let answer = fixture.reply(bounded);
    assert_eq!(value_of(answer).as_deref(), Some("newest"));
    assert_matches!(answer, Ok(Answer::Got { age_micros: Some(age), .. }) if *age <= BOUND_MICROS);
}
