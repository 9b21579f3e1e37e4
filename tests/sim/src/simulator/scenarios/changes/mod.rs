//! Scenarios that inject faults at specific steps of replica moves and shard splits.
//!
//! A step takes milliseconds, and most of the rules about it only matter if two or three faults coincide there, which
//! random faults rarely do. Each scenario sends an operation to a six-node cluster under load, waits for a particular
//! step, and injects its faults ([`hosts`], [`moves`], [`level_raises`], [`repairs`], [`replacements`], [`catch_up`],
//! [`settings`], [`splits`]). The seed selects the scenario and randomizes the load and delays. All checks of an
//! ordinary run apply, including the final quiet phase.
//!
//! A scenario that times out waiting for its step is reported as *missed*. That is not a violation, so it never counts
//! as detecting a mutant.
//!
//! *Not covered*: concurrent random faults, and changes to several shards at the same time. Ordinary runs cover both.

mod catch_up;
mod hosts;
mod level_raises;
mod moves;
mod repairs;
mod replacements;
pub(super) mod settings;
mod splits;
pub(crate) mod stage;

use kv_judge::consistency::Violation;

use self::stage::{NEVER_MICROS, SECOND, ScenarioDriver, StepResult};
use crate::simulator::{
    plan::{Options, Plan, Storage},
    report::trace::Trace,
    world::World,
};

/// A scenario definition: its name, a function that adjusts the plan, and a function that drives the run.
type Scenario = (&'static str, fn(&mut Plan), fn(&mut ScenarioDriver) -> StepResult);

const SCENARIOS: &[Scenario] = &[
    ("a leader is cut off at each step", default_plan, moves::leaders_cut_off),
    ("a new replica never comes", default_plan, moves::unresponsive_successor),
    ("a fourth replica never comes", default_plan, moves::unresponsive_addition),
    ("a live voter is to go, a silent one to stay", default_plan, moves::unresponsive_survivor),
    ("a silent voter is replaced", default_plan, moves::unresponsive_voter),
    ("the leader is replaced", busy, moves::leader_replaced),
    ("the old majority is cut off", default_plan, moves::old_quorum_isolated),
    ("the old majority restarts", default_plan, moves::old_quorum_restarts),
    ("a crash keeps changes without their commit index", small_blocks, moves::commit_index_lost),
    ("only the old voter hears that the joint configuration is left", default_plan, moves::leader_lost_while_leaving),
    ("a leader has a plan that was given up", default_plan, moves::outdated_plan),
    ("a removed replica is asked for its vote", default_plan, moves::removed_replica_asked),
    ("a replica of the meta shard is removed while cut off", default_plan, moves::removed_without_notification),
    ("the power goes while a replica comes and goes", short_log, moves::crashes_at_both_ends),
    ("the log outruns a snapshot", short_log, moves::slow_installs),
    ("a third of the nodes is silent", short_minutes, moves::many_unresponsive),
    ("a voter is to go while the others disagree", frequent_marks, moves::tiebreaker_removed),
    ("two of five voters are lost while the others disagree", frequent_marks, moves::dispute_among_five),
    ("a split stays uncommitted", busy, splits::uncommitted),
    ("all nodes crash before the new shard exists", default_plan, splits::all_crash),
    ("one node is slow to make the new shard", default_plan, splits::slow_node),
    ("a crash keeps the new shard's files only", default_plan, splits::files_without_creation),
    ("a split is requested during a move", default_plan, splits::during_a_move),
    ("a move outlasts the log in memory", catch_up::little_memory, catch_up::move_under_writes),
    ("a move outlasts its streams", catch_up::short_streams, catch_up::move_under_writes),
    ("a move outlasts the log on disk", catch_up::little_log, catch_up::move_under_writes),
    ("the power goes in a further round", catch_up::little_memory, catch_up::crash_in_second_round),
    ("the leader crashes with the drop, and all before their merges", frequent_marks, splits::drop_interrupted),
    ("a replica applies two splits and their drops at once", two_splits, splits::drops_replayed),
    ("a shard moves before its dropped half is merged away", short_log, splits::move_after_drop),
    ("all nodes crash in a split, one of them with the older build", level_raises::older_node, splits::all_crash),
    ("an empty node claims the address of a living member", replacements::spares, replacements::living_member),
    ("a disk is lost while its shard has no majority", replacements::spares, replacements::no_quorum),
    ("a disk is lost twice among partitions", replacements::spares, replacements::lost_twice),
    ("an empty node comes after its member was declared dead", replacements::short_minutes, replacements::dead_member),
    ("a node that has missed a split is needed for the next", two_splits_and_short_log, splits::late_for_two_splits),
    ("three replicas become five, and three again", short_log, settings::five_and_back),
    ("a repair is put off, and paused", short_minutes, settings::repair_waits),
    ("a hand-over becomes due during a move", catch_up::little_memory, catch_up::leader_transfer_is_due),
    (
        "the leader is to go while the new voter lags",
        catch_up::little_memory,
        catch_up::leader_removed_while_receiver_lags,
    ),
    ("a host with three members is lost", hosts::three_members, hosts::host_is_lost),
    ("an empty node comes while repairs are paused", replacements::spares, replacements::paused),
    ("the level rises during a move", level_raises::older_node_and_little_memory, level_raises::during_a_move),
    ("the level rises during a split", level_raises::older_node, level_raises::during_a_split),
    ("a dead node's replica is replaced at the default rate", repairs::default_rate, repairs::accelerated_repair),
    ("a dead node's replica is replaced at a chosen rate", repairs::chosen_rate, repairs::rate_limited_repair),
    ("a dead node's replica is replaced at a raised rate", repairs::raised_rate, repairs::accelerated_repair),
];

/// Number of move and split scenarios. This many consecutive seeds run each scenario once.
pub const SCENARIO_COUNT: u64 = SCENARIOS.len() as u64;

/// The result of running one scripted scenario.
#[derive(Debug)]
pub struct ScenarioOutcome {
    /// The name of the scenario that was run.
    pub name: &'static str,
    /// The first property violation in the run, if any.
    pub failure: Option<Violation>,
    /// A description of the condition that the scenario timed out waiting for, if any.
    pub missed: Option<&'static str>,
}

/// Runs the move or split scenario that `seed` selects, and checks the run for violations.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> ScenarioOutcome {
    let (name, adjust, play) = SCENARIOS[(seed.wrapping_sub(1) % SCENARIO_COUNT) as usize];
    let light = Plan::draw(seed, Options { light: true, sim_secs: None });
    let mut plan = Plan { nodes: 6, shards: 1, faults_micros: NEVER_MICROS, segment_bytes: 256 * 1024, ..light };
    plan.settings.block_bytes_max = 64 * 1024;
    plan.members.splits = 1;
    plan.storage = Storage::MIXED;
    plan.workload.operations_per_second = 30;
    plan.workload.keys = 24;
    plan.workload.reads_percent = 20;
    adjust(&mut plan);
    let mut world = World::new(plan, trace);
    let mut stage = ScenarioDriver::new(&mut world);
    let missed = stage.begin().and_then(|()| play(&mut stage)).err();
    stage.run_for(SECOND);
    stage.heal_faults();
    world.settle();
    ScenarioOutcome { name, failure: world.finish().0.failure, missed }
}

fn default_plan(_: &mut Plan) {}

fn two_splits(plan: &mut Plan) {
    plan.members.splits = 2;
}

fn two_splits_and_short_log(plan: &mut Plan) {
    two_splits(plan);
    short_log(plan);
}

fn small_blocks(plan: &mut Plan) {
    plan.settings.block_bytes_max = 1024;
}

fn short_log(plan: &mut Plan) {
    plan.settings.kept_bytes_max = 2 * 1024;
    plan.settings.checkpoint_ticks = 10;
}

/// Makes replicas take checkpoints and compare their state digests frequently. Also uses enough keys that a corrupted
/// record isn't overwritten before the next comparison.
fn frequent_marks(plan: &mut Plan) {
    plan.settings.checkpoint_ticks = 20;
    plan.workload.keys = 200;
}

fn short_minutes(plan: &mut Plan) {
    plan.settings.silence_ticks = 20;
}

fn busy(plan: &mut Plan) {
    plan.workload.operations_per_second = 200;
    plan.workload.async_percent = 70;
    plan.settings.checkpoint_ticks = 20;
}
