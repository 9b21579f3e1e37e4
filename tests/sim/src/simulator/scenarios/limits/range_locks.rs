//! Scenarios that check that transactions which lock the same range make progress, and don't starve its writers.

use kv_core::{
    command::{Action, Condition, Lifetime, Mutation, Transaction, Write},
    error::ErrorKind,
    io::Operation,
    range::KeyRange,
    types::Ttl,
};

use super::lock_queues::begin;
use crate::simulator::{
    scenarios::changes::stage::{SECOND, ScenarioDriver, StepResult},
    world::{World, data::key},
};

const CALLERS: usize = 16;
/// Maximum time for which scanning transactions may delay a write or an expiry, in microseconds.
const WAIT_MICROS_MAX: u64 = SECOND / 2;

/// Callers that repeatedly scan all keys of one hash tag, and put their own key in each of `written_tags`.
struct Scanners {
    scanned_tag: usize,
    written_tags: Vec<usize>,
    calls: Vec<Option<u64>>,
}

impl Scanners {
    /// Keeps the callers running until `is_done` holds, for at most `micros`. Returns the number of commits.
    fn run(&mut self, world: &mut World, micros: u64, is_done: impl Fn(&World) -> bool) -> u64 {
        let (end, commits) = (world.now + micros, world.data.commits);
        while world.failure.is_none() && world.now < end && !is_done(world) {
            for caller in 0..self.calls.len() {
                match self.calls[caller].map(|number| world.take_transaction_result(number)) {
                    Some(None) => {}
                    None | Some(Some(Ok(()) | Err(ErrorKind::Conflict))) => {
                        self.calls[caller] = Some(self.send(world, caller));
                    }
                    Some(Some(Err(kind))) => world.fail("transactions on one range wait in line", format!("{kind:?}")),
                }
            }
            world.run_until(world.now + SECOND / 5_000);
            world.take_effects();
        }
        world.data.commits - commits
    }

    fn send(&self, world: &mut World, caller: usize) -> u64 {
        world.data.last += 1;
        let range = KeyRange::prefix(format!("{{t{}}}", self.scanned_tag).as_bytes());
        let put = Some((world.data.value(0), Lifetime::Forever));
        let mutation = |tag: &usize| Mutation { key: key(*tag, 10 + caller), put: put.clone() };
        let transaction = Transaction {
            ranges: vec![world.data.cross_shard.scan(range, world.observer.own_moment())],
            mutations: self.written_tags.iter().map(mutation).collect(),
            // Reading a key that is never written makes each transaction unique.
            reads: vec![key(self.written_tags[0], 1_000 + world.data.last as usize)],
            ..Transaction::default()
        };
        world.transact_for_result(caller % world.clients.len(), transaction)
    }
}

/// Every caller writes to the range that all of them scan, so each commit makes the others fail. They must still commit
/// a quarter as often as one caller does. Each commit costs one failed attempt that locks the range, whereas the
/// other outdated attempts must fail without taking locks.
pub(crate) fn writers_of_one_range(stage: &mut ScenarioDriver) -> StepResult {
    let tags = begin(stage)?;
    let world = &mut *stage.world;
    let written_tags = if world.plan.stream("primary").bool() { vec![tags[0]] } else { vec![tags[1], tags[0]] };
    let mut scanners = Scanners { scanned_tag: tags[0], written_tags, calls: vec![None] };

    scanners.run(world, SECOND / 10, |_| false);
    let alone = scanners.run(world, SECOND, |_| false);
    scanners.calls.resize(CALLERS, None);
    scanners.run(world, SECOND / 2, |_| false);
    let together = scanners.run(world, SECOND, |_| false);
    if 4 * together < alone || alone == 0 {
        let what = format!("{CALLERS} callers commit {together} times a second, and one {alone} times");
        world.fail("transactions on one range wait in line", what);
    }
    stage.run_for(SECOND);
    Ok(())
}

/// The callers only read the range, so their range locks never leave a gap. A put into the range and the expiry of its
/// key must get through quickly.
pub(crate) fn readers_of_one_range(stage: &mut ScenarioDriver) -> StepResult {
    let tags = begin(stage)?;
    let world = &mut *stage.world;
    let mut scanners = Scanners { scanned_tag: tags[0], written_tags: vec![tags[1]], calls: vec![None; CALLERS] };
    scanners.run(world, SECOND / 5, |_| false);

    let key = key(tags[0], 1);
    let changes = |world: &World| world.data.cross_shard.versions().of(&key).len();
    let before = changes(world);
    world.data.last += 1;
    let action = Action::PutWithTtl(world.data.value(0), Ttl::from_millis(500).expect("the time is short"));
    let write = Write { key: key.clone(), action, condition: Condition::Always, return_previous: false, session: None };
    world.call(0, Operation::Write { write, durability: None });

    for (count, name, micros) in [(1, "a put", WAIT_MICROS_MAX), (2, "an expiry", SECOND / 2 + WAIT_MICROS_MAX)] {
        scanners.run(world, micros, |world| changes(world) >= before + count);
        if changes(world) < before + count {
            world.fail("readers don't starve a writer", format!("{name} has waited half a second for range locks"));
        }
    }
    stage.run_for(SECOND);
    Ok(())
}
