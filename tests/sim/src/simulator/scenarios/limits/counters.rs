//! Scenarios that bound the throughput of transactions that share counters, or keep counter groups open
//! while other things happen.

use kv_core::{range::KeyRange, ring, types::Key};

use super::{
    lock_queues::{begin, measure, slow_syncs},
    timers::create_partition,
};
use crate::simulator::{
    plan::Plan,
    scenarios::{
        changes::stage::{SECOND, SHARD, ScenarioDriver, StepResult},
        shapes::{KeyUse, Shape},
    },
    world::{World, data::key},
};

const PROPERTY: &str = "increments of a counter commit concurrently";

/// Measures the commits per second of `shapes`, once their keys have become hot.
fn steady_rate(world: &mut World, shapes: &[Shape], micros: u64) -> u64 {
    measure(world, shapes, 0, micros / 2);
    measure(world, shapes, 0, micros)
}

/// Callers increment up to three counters in different shards, put a key of their own, and perhaps publish, in one order
/// or in many. They must commit at least half as often as with private counters.
pub(crate) fn random_shape(stage: &mut ScenarioDriver) -> StepResult {
    let head = create_partition(stage)?.head().clone();
    let mut tags = begin(stage)?;
    let world = &mut *stage.world;
    let mut rng = world.plan.stream("shape");
    let (counters, publishes, has_one_order) = (rng.usize(1..=3), rng.bool(), rng.bool());
    let arc = world.observer.header(SHARD).and_then(|header| header.arc).ok_or("the shard has an arc")?;
    tags.sort_by_key(|tag| publishes && arc.contains(ring::position(key(*tag, 0).as_bytes())));

    let callers = 1..=[8, 40][rng.usize(..2)];
    let own_tags: Vec<_> = callers.clone().map(|_| tags[rng.usize(..tags.len())]).collect();
    let shapes = |is_shared: bool| -> Vec<_> {
        let mut rng = rng.clone();
        let shape = |(caller, own_tag): (usize, &usize)| {
            let counter = |tag: &usize| (KeyUse::Increment, key(*tag, if is_shared { 0 } else { 50 + caller }));
            let mut keys: Vec<_> = tags[..counters].iter().map(counter).collect();
            keys.push((KeyUse::Put, key(*own_tag, caller)));
            keys.extend(publishes.then(|| (KeyUse::Publish, head.clone())));
            if !has_one_order {
                rng.shuffle(&mut keys);
            }
            Shape { keys, tag: tags[3] }
        };
        callers.clone().zip(&own_tags).map(shape).collect()
    };

    let private = steady_rate(world, &shapes(false), SECOND);
    let shared = steady_rate(world, &shapes(true), 2 * SECOND);
    if 2 * shared < private {
        let what = format!("{shared} commits a second with shared counters, and {private} with private ones");
        world.fail(PROPERTY, format!("{what}: {}", shapes(true)[0]));
    }
    Ok(())
}

/// Returns the shape of a caller whose primary shard is that of `tags[0]`, and which also uses the `shared` keys.
fn buyer(tags: &[usize], caller: usize, shared: &[(KeyUse, &Key)]) -> Shape {
    let own = (KeyUse::Increment, key(tags[0], 1 + caller));
    let shared = shared.iter().map(|(key_use, key)| (*key_use, (*key).clone()));
    Shape { keys: [own].into_iter().chain(shared).collect(), tag: tags[0] }
}

/// Some callers lock a counter for reading while many others increment it. Nobody may starve, and the increments must
/// still commit in large groups, although the readers' requests arrive in between.
pub(crate) fn among_readers(stage: &mut ScenarioDriver) -> StepResult {
    let tags = begin(stage)?;
    let world = &mut *stage.world;
    let counter = key(tags[1], 0);
    let key_use = |caller: usize| if caller % 4 == 3 { KeyUse::Read } else { KeyUse::Increment };
    let shapes: Vec<_> = (0..24).map(|caller| buyer(&tags, caller, &[(key_use(caller), &counter)])).collect();

    let alone = steady_rate(world, &shapes[..1], SECOND / 2);
    let together = steady_rate(world, &shapes, 2 * SECOND);
    if together < 6 * alone {
        world.fail(PROPERTY, format!("24 callers commit {together} times a second, and one {alone} times"));
    }
    Ok(())
}

/// A third of a counter's callers also overwrite one shared key. If they all waited for it as members of the counter's
/// group, the group would last until each had had its turn.
pub(crate) fn convoy(stage: &mut ScenarioDriver) -> StepResult {
    let mut tags = begin(stage)?;
    let world = &mut *stage.world;
    tags[1..].sort_by_key(|tag| ring::position(key(*tag, 0).as_bytes()));
    let shapes = |is_shared: bool| -> Vec<_> {
        let shape = |caller: usize| {
            let (counter, latest) = (key(tags[1], if is_shared { 0 } else { 1 + caller }), key(tags[2], 0));
            let shared = [(KeyUse::Increment, &counter), (KeyUse::Put, &latest)];
            buyer(&tags, caller, &shared[..if caller.is_multiple_of(3) { 2 } else { 1 }])
        };
        (0..24).map(shape).collect()
    };

    let private = steady_rate(world, &shapes(false), SECOND);
    let shared = steady_rate(world, &shapes(true), 2 * SECOND);
    if 2 * shared < private {
        world.fail(
            PROPERTY,
            format!("{shared} commits a second with a shared counter, and {private} with private ones"),
        );
    }
    Ok(())
}

/// Configures a workload that always has counter groups, with frequent snapshots, backups and checkpoints. Locks in a
/// random run are too brief to meet those often.
pub(crate) fn constant_rush(plan: &mut Plan) {
    slow_syncs(plan);
    plan.nodes = 4;
    plan.members.splits = 1;
    plan.settings.checkpoint_ticks = 10;
    plan.data.operations_per_second = 50;
    plan.data.ttl_millis_max = 1_000;
    plan.data.spread_percent = 1;
    plan.data.rush_percent = 100;
    plan.snapshots.readers = 3;
    plan.snapshots.users = 1;
    plan.snapshots.pause_micros_max = SECOND / 5;
    plan.snapshots.keep_micros_max = SECOND / 5;
    plan.snapshots.replaced_files_max = u64::MAX;
    plan.backups.operators = 1;
    plan.backups.pause_micros_max = SECOND / 5;
    plan.backups.delay_micros_max = 1_000;
}

/// Splits and moves a shard, and restarts a node. The ordinary checkers judge the run.
pub(crate) fn disturbances(stage: &mut ScenarioDriver) -> StepResult {
    for is_initial in [false, true] {
        stage.world.add_watch(KeyRange::prefix(b"{"), is_initial, SECOND);
    }
    stage.run_for(SECOND);
    stage.request_split()?;
    stage.until_split()?;
    let mut nodes = [0, 1, 2, 3];
    stage.world.plan.stream("nodes").shuffle(&mut nodes);
    nodes.sort_by_key(|node| stage.world.machines[*node].shard_status(SHARD).is_some());
    stage.move_to(SHARD, &nodes[..3])?;
    stage.restart(nodes[1]);
    stage.run_for(3 * SECOND);
    Ok(())
}
