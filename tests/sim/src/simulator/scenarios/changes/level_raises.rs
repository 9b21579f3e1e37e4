//! A move and a split during which the cluster rises to level 4. Their first files have format 1, and the later ones
//! format 2.

use kv_core::{io::Input, level::Level, types::NodeId};

use super::{
    catch_up,
    stage::{SECOND, SHARD, ScenarioDriver, StepResult},
};
use crate::{
    disk::COMPRESSED_FORMAT,
    simulator::{
        plan::{Plan, Storage},
        world::World,
    },
};

/// The format of files below level 4.
const RAW_FORMAT: u8 = 1;

/// One node begins with the build of level 3, and so the cluster begins at that level.
pub(super) fn third_level(plan: &mut Plan) {
    plan.members.older = 1;
    plan.members.third = 1;
    plan.settings.raise_ticks = 2;
    plan.storage = Storage { compression_percent: 100, ..Storage::MIXED };
}

pub(super) fn third_level_and_little_memory(plan: &mut Plan) {
    catch_up::little_memory(plan);
    third_level(plan);
}

pub(super) fn third_level_and_frequent_marks(plan: &mut Plan) {
    plan.settings.checkpoint_ticks = 20;
    third_level(plan);
}

/// The level rises while the base is sent. A further round has to put compressed deltas on top of that base.
pub(super) fn during_a_move(stage: &mut ScenarioDriver) -> StepResult {
    upgrade_with_a_hold(stage)?;
    let (_, receiver) = catch_up::begin(stage)?;
    stage.until("the base is under way", |world| catch_up::streams(world, receiver) != Ok(0))?;

    hold_level(stage.world, false);
    let has_come = stage
        .until("a further round brings format 2", |world| has_file(world, receiver, "/staging-", COMPRESSED_FORMAT));
    catch_up::end_with_one_base(stage, receiver);
    has_come
}

/// The level rises after a node has begun the child's base, and before the cut.
pub(super) fn during_a_split(stage: &mut ScenarioDriver) -> StepResult {
    upgrade_with_a_hold(stage)?;
    let [a, b, c, ..] = stage.nodes(SHARD);

    // The cut waits for a majority of copies. No step of a checkpoint thread is scheduled while one seems to be.
    let is_resting =
        |world: &World, node: usize| world.machines[node].process.as_ref().is_some_and(|it| !it.step_scheduled);
    stage.until("two checkpoint threads rest", |world| is_resting(world, b) && is_resting(world, c))?;
    for node in [b, c] {
        set_step_scheduled(stage.world, node, true);
    }
    let directory = raise_after_the_first_copy(stage, a);
    for node in [b, c] {
        set_step_scheduled(stage.world, node, false);
        stage.world.schedule_step(node);
    }

    let directory = directory?;
    stage.until("the child's files have both formats", |world| {
        has_file(world, a, &directory, RAW_FORMAT) && has_file(world, a, &directory, COMPRESSED_FORMAT)
    })?;
    stage.until_split()
}

/// Requests the split, and raises the level once this node copies. Returns the directory of its replica of the child.
fn raise_after_the_first_copy(stage: &mut ScenarioDriver, node: usize) -> Result<String, &'static str> {
    stage.request_split()?;
    let split = stage.world.membership.map.members.splits.get(&SHARD).ok_or("the split is planned")?;
    let place = split.replicas.iter().find(|place| place.node == NodeId(node as u64 + 1));
    let directory = format!("/r{}/", place.ok_or("the node gets the child")?.replica.0);
    stage.until("the child has a base", |world| has_file(world, node, &directory, RAW_FORMAT))?;

    hold_level(stage.world, false);
    stage.until("the shard has level 4", |world| world.observer.level(SHARD) >= Some(Level::COMPRESSION))?;
    Ok(directory)
}

/// Upgrades the older node, and keeps the cluster at level 3. The level can then rise without a further restart.
fn upgrade_with_a_hold(stage: &mut ScenarioDriver) -> StepResult {
    hold_level(stage.world, true);
    stage.world.upgrade_all();
    stage.until("the upgraded node runs", |world| world.machines[0].process.is_some())?;
    hold_level(stage.world, true);

    stage.run_for(4 * SECOND);
    (stage.world.observer.level(SHARD) == Some(Level::THIRD)).then_some(()).ok_or("the shard stays at level 3")
}

fn hold_level(world: &mut World, is_held: bool) {
    for node in 0..world.machines.len() {
        world.enqueue_input(node, Input::HoldLevel(is_held));
    }
}

fn set_step_scheduled(world: &mut World, node: usize, is_scheduled: bool) {
    if let Some(process) = &mut world.machines[node].process {
        process.step_scheduled = is_scheduled;
    }
}

/// Whether a node has a file of this format, with this text in its path.
fn has_file(world: &World, node: usize, part: &str, format: u8) -> bool {
    let files = world.machines[node].disk.checkpoint_files();
    files.iter().any(|file| file.format == format && file.path.contains(part))
}
