//! Scenarios that bound stalls and late key expiry while all features are in use.
//!
//! An ordinary run may leave a shard without a quorum, so it can require progress only after its faults end. In these
//! runs a healthy quorum always remains, and [`progress`] checks them continuously. Clients use transactions, watches,
//! topics, backups and snapshots, a user forges topic records, shards split, and nodes join and drain. All the checks
//! of an ordinary run apply as well.

mod full_disks;
mod one_node;
mod progress;

use self::progress::ProgressChecker;
use super::changes::{
    ScenarioOutcome,
    stage::{SECOND, ScenarioDriver, StepResult},
};
use crate::{
    invariants::data::lateness::LATE_MICROS_MAX,
    simulator::{
        plan::{Backups, Data, Members, Options, Plan, Storage, Workload},
        report::trace::Trace,
        world::World,
    },
};

/// A scenario's name, a function that adjusts the plan, and a function that runs the scenario.
type Scenario = (&'static str, fn(&mut Plan), fn(&mut ScenarioDriver) -> StepResult);

const SCENARIOS: &[Scenario] = &[
    ("one node has one trouble after the other", honest_users, |stage| one_node::inject_faults(stage, 1)),
    ("one node has two troubles at a time", changing_members, |stage| one_node::inject_faults(stage, 2)),
    ("busy clients meet keys that are due", busy_clients, no_faults),
    ("delayed messages come due while some disks are nearly full", full_disks::small_log, full_disks::due_messages),
];

/// Number of scenarios. Any range of this many consecutive seeds runs each scenario once.
pub const SCENARIO_COUNT: u64 = SCENARIOS.len() as u64;

/// Runs the scenario that `seed` selects and checks the result.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> ScenarioOutcome {
    let (name, adjust, play) = SCENARIOS[(seed.wrapping_sub(1) % SCENARIO_COUNT) as usize];
    let mut plan = all_features(seed);
    adjust(&mut plan);

    let mut world = World::new(plan, trace);
    let mut stage = ScenarioDriver::new(&mut world);
    let missed = stage.begin().and_then(|()| play(&mut stage)).err();
    ScenarioOutcome { name, failure: world.end().0.failure, missed }
}

/// Generates a plan that uses all features, with production timeouts and no faults.
fn all_features(seed: u64) -> Plan {
    let mut plan = Plan::draw(seed, Options { light: true, sim_secs: Some(60) });
    let mut rng = plan.stream("all features");

    plan.shards = rng.u64(2..=4);
    plan.storage = Storage::MIXED;
    plan.settings.checkpoint_ticks = [100, 400][rng.usize(..2)];
    plan.settings.kept_bytes_max = [16 << 10, 16 << 20][rng.usize(..2)];
    plan.settings.disk_reserve_bytes = 2 << 20;
    plan.draw_leases();
    plan.draw_cold_reads();

    plan.workload = Workload { value_bytes_max: 2_000, async_percent: 20, old_reads_percent: 20, ..plan.workload };
    plan.data = Data {
        operations_per_second: 10,
        watches: 1,
        ttl_millis_max: 3_000,
        spread_percent: 50,
        partitions: 1,
        forge_millis: 300,
        ..Data::default()
    };
    plan.backups =
        Backups { operators: 1, pause_micros_max: 20 * SECOND, delay_micros_max: 30_000, lopsided_percent: 0 };
    plan.snapshots.readers = [0, 2][rng.usize(..2)];
    plan
}

/// Adds node joins, splits and other membership changes to the plan. Manual replica moves are left out, because a
/// simulated operator might leave a shard with too few replicas to tolerate a failure.
fn changing_members(plan: &mut Plan) {
    let mut rng = plan.stream("changing members");
    plan.nodes = [3, 3, 4, 5][rng.usize(..4)];
    plan.replication = if plan.nodes == 5 && rng.bool() { 5 } else { 3 };
    plan.members = Members {
        joins: rng.u64(..2),
        splits: rng.u64(..3),
        stands: [0.0, 2.0][rng.usize(..2)],
        settings: [0.0, 6.0][rng.usize(..2)],
        has_zones: true,
        ..Members::default()
    };
}

/// Adds membership changes to the plan, and disables the simulated user who writes arbitrary topic records. Without
/// that user all delayed messages are small, so they must be delivered on time even while a node's disk is full.
fn honest_users(plan: &mut Plan) {
    changing_members(plan);
    plan.data.forge_millis = 0;
}

fn busy_clients(plan: &mut Plan) {
    plan.faults_micros = 15 * SECOND;
    plan.data = Data { operations_per_second: 60, publish_millis: 200, forge_millis: 50, ..plan.data };
}

fn no_faults(stage: &mut ScenarioDriver) -> StepResult {
    let micros = stage.world.plan.faults_micros;
    ProgressChecker::new(LATE_MICROS_MAX).watch(stage.world, micros);
    Ok(())
}
