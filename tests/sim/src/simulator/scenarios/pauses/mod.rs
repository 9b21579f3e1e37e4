//! Scenarios that bound the pauses clients see when a node fails or is slow or a shard is split, and that check
//! leader placement.
//!
//! Unless stated otherwise, each scenario has three nodes, twelve shards, 1 ms syncs and a write-only workload. The
//! seed selects the scenario and randomizes the target node, the timing and all delays. All checks of an ordinary run
//! also apply.

mod failover;
mod helpers;
mod leader_transfers;
mod placement;
mod slow_nodes;
mod splits;
mod step_down;

use super::changes::{
    ScenarioOutcome,
    stage::{NEVER_MICROS, ScenarioDriver, StepResult},
};
use crate::simulator::{
    plan::{Costs, Options, Plan, Workload},
    report::trace::Trace,
    world::{World, faults::bursts::slowness::SlownessKind},
};

/// A scenario definition: its name, a function that adjusts the plan, and a function that drives the run.
type Scenario = (&'static str, fn(&mut Plan), fn(&mut ScenarioDriver) -> StepResult);

const SCENARIOS: &[Scenario] = &[
    ("a node is killed", default_plan, failover::kill),
    ("a node is killed while its last messages are under way", default_plan, failover::kill_with_late_messages),
    ("a node with read leases is killed", failover::leases, failover::kill_with_leases),
    ("a node of five is killed", failover::five_replicas, failover::kill_one_of_five),
    ("the node with all leaders is killed", default_plan, failover::kill_gathered),
    ("a node freezes, or all its packets are dropped", default_plan, failover::freeze),
    ("one follower's connections are reset again and again", default_plan, failover::resets),
    ("a disk is slow", default_plan, |stage| slow_nodes::one_is_slow(stage, SlownessKind::Disk)),
    ("a node lacks CPU time", default_plan, |stage| slow_nodes::one_is_slow(stage, SlownessKind::Cpu)),
    ("a node's links are slow", default_plan, |stage| slow_nodes::one_is_slow(stage, SlownessKind::Link)),
    ("a node is slow now and then", default_plan, slow_nodes::intermittently_slow),
    ("all nodes are slow", default_plan, slow_nodes::all_are_slow),
    ("the node with all leaders is overloaded", slow_nodes::weak_machines, slow_nodes::overload),
    ("leaderships are handed over a hundred times", leader_transfers::mixed_writes, leader_transfers::under_load),
    ("a leader's disk stalls", default_plan, leader_transfers::stalled_disk),
    ("a cluster is founded", placement::any_size, placement::bootstrap),
    ("leaders are gathered, and spread again", placement::zones, placement::modes),
    ("an operator chooses leaders", default_plan, placement::choices),
    ("one key is larger than a shard should be", placement::one_large_key, placement::no_futile_split),
    ("a node is killed while another is slow", default_plan, failover::kill_with_slow_node),
    ("a node's links lose long messages", step_down::large_values, step_down::large_messages_are_lost),
    ("a node is drained while another is slow", step_down::little_load, step_down::drain_with_slow_node),
    ("a node of the leader zone stops", step_down::shared_zone, step_down::stop_in_the_leader_zone),
    ("a node of the leader zone is killed", step_down::shared_zone, step_down::kill_in_the_leader_zone),
    ("a node is in a crash loop", step_down::little_load, step_down::crash_loop),
    ("a disk stays slow while nobody writes", default_plan, slow_nodes::slow_and_idle),
    ("equal nodes are in distant sites", slow_nodes::several_nodes, slow_nodes::sites),
    ("the followers restart before a large shard is split", splits::large_shard, splits::followers_restart),
    ("a split's child can't have its preferred leader", splits::large_shard, splits::preferred_leader_is_down),
    ("a split waits long for a quorum of copies", splits::large_shard, splits::quorum_is_late),
    ("a large shard is split during an upgrade", splits::older_node, splits::undisturbed),
];

/// Number of scenarios that check client-visible pauses and leader placement. Any range of this many consecutive seeds
/// runs each scenario once.
pub const SCENARIO_COUNT: u64 = SCENARIOS.len() as u64;

/// Runs one of the scenarios that check client-visible pauses and leader placement, as selected by `seed`, and checks
/// the run for violations.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> ScenarioOutcome {
    run_scenario(SCENARIOS[(seed.wrapping_sub(1) % SCENARIO_COUNT) as usize], seed, trace)
}

/// Runs the scenario with the given name, so that a saved seed keeps its scenario when others are added.
///
/// # Panics
/// Panics if no scenario has that name.
#[must_use]
pub fn run_named(name: &str, seed: u64, trace: Trace) -> ScenarioOutcome {
    let scenario = SCENARIOS.iter().find(|(known, ..)| *known == name).expect("a scenario has that name");
    run_scenario(*scenario, seed, trace)
}

fn run_scenario(scenario: Scenario, seed: u64, trace: Trace) -> ScenarioOutcome {
    let (name, adjust, play) = scenario;
    let light = Plan::draw(seed, Options { light: true, sim_secs: None });
    let writes = Workload { operations_per_second: 100, open_max: 256, keys: 400, reads_percent: 0, ..light.workload };
    let mut plan = Plan {
        shards: 12,
        faults_micros: NEVER_MICROS,
        costs: Costs { sync_micros_min: 800, sync_micros_max: 1_200, ..light.costs },
        workload: writes,
        ..light
    };
    adjust(&mut plan);

    let mut world = World::new(plan, trace);
    world.completed_calls = Some(Vec::new());
    let mut stage = ScenarioDriver::new(&mut world);
    let missed = stage.begin().and_then(|()| play(&mut stage)).err();
    ScenarioOutcome { name, failure: world.end().0.failure, missed }
}

fn default_plan(_: &mut Plan) {}
