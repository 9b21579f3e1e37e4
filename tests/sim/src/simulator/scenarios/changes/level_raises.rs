//! Scenarios in which the cluster's feature level rises to 4 during a move or a split. The first files use format 1,
//! and later ones use format 2.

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

/// The uncompressed checkpoint file format, which is used below feature level 4.
const RAW_FORMAT: u8 = 1;

/// Starts one node on a level 3 build, so that the cluster starts at feature level 3.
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

/// Raises the cluster's feature level to 4, which enables compression, while a replica move is sending the uncompressed
/// base file. A later Raft snapshot must add compressed delta files on top of that base.
pub(super) fn during_a_move(stage: &mut ScenarioDriver) -> StepResult {
    upgrade_with_a_hold(stage)?;
    let (_, receiver) = catch_up::begin(stage)?;
    stage.until("the base is under way", |world| catch_up::streams(world, receiver) != Ok(0))?;

    hold_level(stage.world, false);
    let has_arrived = stage
        .until("a further round brings format 2", |world| has_file(world, receiver, "/staging-", COMPRESSED_FORMAT));
    catch_up::end_with_one_base(stage, receiver);
    has_arrived
}

/// Raises the cluster's feature level during a shard split, after a node has started writing the child shard's base
/// file but before the Raft entry that performs the split.
pub(super) fn during_a_split(stage: &mut ScenarioDriver) -> StepResult {
    upgrade_with_a_hold(stage)?;
    let [a, b, c, ..] = stage.nodes(SHARD);

    // The split waits for a majority of replicas to copy their files, so stall two checkpoint threads. No step is
    // scheduled while `step_scheduled` is already set.
    let is_idle =
        |world: &World, node: usize| world.machines[node].process.as_ref().is_some_and(|it| !it.step_scheduled);
    stage.until("two checkpoint threads rest", |world| is_idle(world, b) && is_idle(world, c))?;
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

/// Requests a shard split, and raises the cluster's feature level once `node` has started copying files for the child
/// shard. Returns the directory of that node's replica of the child shard.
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

/// Upgrades the one node that runs an older build, but prevents the cluster's feature level from rising above 3. The
/// scenario can then let the level rise at any time, without another restart.
fn upgrade_with_a_hold(stage: &mut ScenarioDriver) -> StepResult {
    hold_level(stage.world, true);
    stage.world.upgrade_all();
    stage.until("the upgraded node runs", |world| world.machines[0].process.is_some())?;
    hold_level(stage.world, true);

    stage.run_for(4 * SECOND);
    (stage.world.observer.level(SHARD) == Some(Level::THIRD)).ok_or("the shard stays at level 3")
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

/// Returns whether the node has a checkpoint file in the given format whose path contains `part`.
fn has_file(world: &World, node: usize, part: &str, format: u8) -> bool {
    let files = world.machines[node].disk.checkpoint_files();
    files.iter().any(|file| file.format == format && file.path.contains(part))
}
