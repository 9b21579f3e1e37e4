//! Scenarios that check that transactions which read the same key run in parallel, without starving its writers.

use kv_core::{
    command::{Action, Condition, Lifetime, Mutation, Transacted, Transaction, Write},
    io::{Answer, Operation},
    level::Level,
    types::{Key, RequestId, ShardId, Ttl},
};

use super::transactions::{tag_of, tags};
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{SECOND, ScenarioDriver, StepResult},
    world::{World, data::key},
};

/// Maximum time for which readers may delay a write or an expiry, in microseconds.
const WAIT_MICROS_MAX: u64 = SECOND / 2;
/// The share of their throughput, in percent, that readers must keep if they share keys that are written once a second.
const RATE_PERCENT_MIN: u64 = 70;
/// The number of the hot key within its hash tag. Each caller's own key, and the keys that are never written, have
/// higher numbers.
const HOT: usize = 1;
const FIRST_OWN: usize = 10;
const FIRST_UNWRITTEN: usize = 1_000;

/// The transaction that each caller repeats. Even and odd callers have different primary shards.
#[derive(Clone, Copy)]
enum Load {
    /// Writes the caller's own key, and reads a key of the other shard that nobody else uses.
    Unrelated,
    /// Writes the caller's own key, and reads the hot keys of both shards.
    Shared,
    /// Writes the primary shard's hot key, and reads that of the other shard.
    Crossing,
    /// Writes the caller's own key and one hot key of the other shard, and reads a second hot key there. Callers with
    /// the same primary shard swap the two hot keys.
    CrossingElsewhere,
    /// Writes the primary shard's hot key, and the caller's own key in the other shard.
    Writing,
}

/// An open cross-shard transaction without a session, which its coordinator retries until it commits or times out.
#[derive(Clone)]
struct Call {
    request: RequestId,
    transaction: Transaction,
}

impl Call {
    fn send(world: &mut World, primary: ShardId, transaction: Transaction) -> Result<Self, &'static str> {
        let node = world.leader_of(primary).ok_or("the shards keep their leaders")?;
        assert!(world.data.cross_shard.called(&transaction, world.observer.own_moment()), "no two are alike");
        world.data.calls_open += 1;
        let request = world.ask_for_answer(node, primary, Operation::Transact(Box::new(transaction.clone())));
        Ok(Self { request, transaction })
    }

    /// Returns whether the transaction committed, or `None` if its response has not arrived.
    fn take_answer(&self, world: &mut World) -> Option<bool> {
        let result = world.take_answer(self.request)?;
        world.take_effects();
        world.cross_shard_answered(&self.transaction, &result);
        Some(matches!(result, Ok(Answer::Transacted(outcome)) if matches!(*outcome, Transacted::Committed { .. })))
    }
}

/// Callers, each of which starts a new transaction as soon as its last one has ended.
struct Callers {
    tags: [(ShardId, usize); 2],
    load: Load,
    open: Vec<Option<Call>>,
    commits: u64,
    failures: u64,
}

impl Callers {
    fn start(stage: &mut ScenarioDriver, load: Load) -> Result<Self, &'static str> {
        let tags = tags(stage.world)?;
        stage.until("both shards share read locks", |world| {
            tags.iter().all(|(shard, _)| world.observer.level(*shard) >= Some(Level::LOCK_QUEUES))
        })?;
        // Stop the random workload, so that all open calls belong to this scenario.
        stage.world.closing = true;
        let count = [8, 24][stage.world.plan.stream("callers").usize(..2)];
        Ok(Self { tags, load, open: vec![None; count], commits: 0, failures: 0 })
    }

    fn transaction(&self, world: &mut World, caller: usize) -> Transaction {
        let (own, other) = (self.tags[caller % 2].1, self.tags[1 - caller % 2].1);
        let own_key = key(own, FIRST_OWN + caller);
        let (written, read) = match self.load {
            Load::Unrelated => (vec![own_key], vec![key(other, FIRST_UNWRITTEN - 1 - caller)]),
            Load::Shared => (vec![own_key], vec![key(own, HOT), key(other, HOT)]),
            Load::Crossing => (vec![key(own, HOT)], vec![key(other, HOT)]),
            Load::Writing => (vec![key(own, HOT), key(other, FIRST_OWN + caller)], Vec::new()),
            Load::CrossingElsewhere => {
                let first = caller / 2 % 2;
                (vec![own_key, key(other, HOT + first)], vec![key(other, HOT + 1 - first)])
            }
        };
        let mut transaction = putting(world, own, written);
        transaction.reads.extend(read);
        transaction
    }

    /// Keeps the callers running until `is_done` holds, for at most `micros`. Returns whether it held in time.
    fn run(
        &mut self,
        world: &mut World,
        micros: u64,
        mut is_done: impl FnMut(&mut World) -> bool,
    ) -> Result<bool, &'static str> {
        let end = world.now + micros;
        while world.failure.is_none() && world.now < end {
            for caller in 0..self.open.len() {
                self.take_answer(world, caller);
                if self.open[caller].is_none() {
                    let transaction = self.transaction(world, caller);
                    self.open[caller] = Some(Call::send(world, self.tags[caller % 2].0, transaction)?);
                }
            }
            world.run_until(world.now + SECOND / 2_000);
            if is_done(world) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Keeps the callers running for `micros`, and returns how many of their transactions committed.
    fn run_for(&mut self, world: &mut World, micros: u64) -> Result<u64, &'static str> {
        let before = self.commits;
        self.run(world, micros, |_| false)?;
        Ok(self.commits - before)
    }

    fn take_answer(&mut self, world: &mut World, caller: usize) {
        let Some(has_committed) = self.open[caller].as_ref().and_then(|call| call.take_answer(world)) else { return };
        *(if has_committed { &mut self.commits } else { &mut self.failures }) += 1;
        self.open[caller] = None;
    }

    /// Waits for the open transactions, which have a timeout of one second.
    fn stop(&mut self, stage: &mut ScenarioDriver) {
        stage.run_for(2 * SECOND);
        (0..self.open.len()).for_each(|caller| self.take_answer(stage.world, caller));
    }
}

/// Builds a transaction that puts `keys`. To be unique, it also reads a key in the hash tag `tag` that is never written.
fn putting(world: &mut World, tag: usize, keys: Vec<Key>) -> Transaction {
    world.data.last += 1;
    let put = Some((world.data.value(tag), Lifetime::Forever));
    Transaction {
        mutations: keys.into_iter().map(|key| Mutation { key, put: put.clone() }).collect(),
        reads: vec![key(tag, FIRST_UNWRITTEN + world.data.last as usize)],
        ..Transaction::default()
    }
}

/// Many callers write their own keys and read two hot keys, whose read locks therefore never leave a gap. Once a second,
/// a client writes a hot key in a different way. Every write must get through quickly, and so must an expiry. The
/// callers must keep most of the throughput that they have without shared keys, and none may time out.
pub(crate) fn hot_keys(stage: &mut ScenarioDriver) -> StepResult {
    let mut callers = Callers::start(stage, Load::Unrelated)?;
    let world = &mut *stage.world;
    callers.run_for(world, SECOND / 2)?;
    let unrelated = callers.run_for(world, SECOND)?;
    callers.load = Load::Shared;
    callers.run_for(world, SECOND / 10)?;

    let [(first_shard, one), (_, other)] = callers.tags;
    let (hot, other_hot) = (key(one, HOT), key(other, HOT));
    let ttl = |seconds: u64| Ttl::from_millis(seconds * 1_000).expect("the times are short");
    let write = |action| {
        let write =
            Write { key: hot.clone(), action, condition: Condition::Always, return_previous: false, session: None };
        Operation::Write { write, durability: None }
    };
    let mut transact =
        |keys: [&Key; 2]| Operation::Transact(Box::new(putting(world, one, keys.map(Key::clone).into())));
    let writes = [
        ("a transaction in one hash tag", transact([&hot, &key(one, HOT + 1)])),
        ("a transaction that locks the key", transact([&key(one, HOT + 1), &other_hot])),
        ("a transaction whose primary shard has the key", transact([&hot, &key(other, HOT + 1)])),
        ("a transaction that writes two hot keys", transact([&hot, &other_hot])),
        ("a put", write(Action::PutWithTtl(world.data.value(0), ttl(60)))),
        ("a renewal", write(Action::Renew(ttl(1)))),
    ];

    let (start, commits) = (world.now, callers.commits);
    for (name, operation) in writes {
        let next = world.now + SECOND;
        world.data.last += 1;
        let is_through = match operation {
            Operation::Transact(transaction) if transaction.is_spread() => {
                let call = Call::send(world, first_shard, *transaction)?;
                callers.run(world, WAIT_MICROS_MAX, |world| call.take_answer(world) == Some(true))?
            }
            operation => {
                let own_calls = callers.open.len();
                world.call(0, operation);
                callers.run(world, WAIT_MICROS_MAX, |world| world.data.calls_open == own_calls)?
            }
        };
        if !is_through {
            world.fail("readers don't starve a writer", format!("{name} has waited for half a second"));
        }
        callers.run_for(world, next.saturating_sub(world.now))?;
    }
    callers.run_for(world, WAIT_MICROS_MAX)?;
    // Each of the five writes other than the renewal, and the expiry, changed one or both hot keys.
    let changes = [&hot, &other_hot].map(|key| world.data.cross_shard.versions().of(key).len());
    if changes != [5, 2] {
        world.fail("readers don't starve a writer", format!("a write or the expiry is missing: {changes:?} changes"));
    }

    let shared = (callers.commits - commits) * SECOND / (world.now - start).max(1);
    callers.stop(stage);
    if 100 * shared < RATE_PERCENT_MIN * unrelated || callers.failures > 0 {
        let failures = callers.failures;
        let what = format!("{shared} commits a second with {failures} failures, and {unrelated} without shared keys");
        stage.world.fail("readers of one key run in parallel", what);
    }
    Ok(())
}

/// Each half of the callers writes the key that the other half reads. They must neither deadlock nor keep aborting each
/// other.
pub(crate) fn crossing(stage: &mut ScenarioDriver) -> StepResult {
    const SECONDS: u64 = 4;
    const COMMITS_PER_SECOND_MIN: u64 = 20;

    let mut callers = Callers::start(stage, Load::Crossing)?;
    for load in [Load::Crossing, Load::CrossingElsewhere] {
        callers.load = load;
        callers.run_for(stage.world, SECOND)?;
        let commits = callers.run_for(stage.world, SECONDS * SECOND)?;
        if commits < SECONDS * COMMITS_PER_SECOND_MIN {
            stage.world.fail("of transactions that meet, some commit", format!("{commits} commits in {SECONDS} s"));
        }
    }
    callers.stop(stage);
    Ok(())
}

pub(crate) fn three_shards(plan: &mut Plan) {
    plan.shards = 3;
}

/// Busy writers use one hot key in each of two shards, and a transaction from a third shard reads both. The reader must
/// not be locked out of the two keys in turn.
pub(crate) fn busy_writers(stage: &mut ScenarioDriver) -> StepResult {
    const PRIMARY: ShardId = ShardId(3);
    const READS: usize = 3;
    const READ_MICROS_MAX: u64 = 2 * SECOND;

    let mut callers = Callers::start(stage, Load::Writing)?;
    callers.open.truncate([2, 8][stage.world.plan.stream("writers").usize(..2)]);
    let world = &mut *stage.world;
    let tag = tag_of(world, PRIMARY)?;
    let hot = callers.tags.map(|(_, tag)| key(tag, HOT));
    // The reads of one key make it hot, so that the two keys cool down at different times.
    for (hot, writes) in [(&hot[..1], false), (&hot[..], false), (&hot[..1], true), (&hot[..], true)] {
        let pause = world.plan.stream("pause").u64(..SECOND / 2);
        callers.run_for(world, pause)?;
        for _ in 0..READS {
            let end = world.now + READ_MICROS_MAX;
            let mut has_committed = false;
            while !has_committed && world.failure.is_none() {
                let mut transaction = putting(world, tag, writes.then(|| key(tag, FIRST_OWN)).into_iter().collect());
                transaction.reads.extend_from_slice(hot);
                let call = Call::send(world, PRIMARY, transaction)?;
                callers.run(world, 2 * READ_MICROS_MAX, |world| {
                    call.take_answer(world).inspect(|committed| has_committed = *committed).is_some()
                })?;
                if world.now > end {
                    world.fail("writers don't starve a reader", "a read has waited for two seconds".to_owned());
                }
            }
        }
    }
    callers.stop(stage);
    Ok(())
}
