//! Scenarios that bound the latency and work of scans, watches, expiry and transactions, the disk space used by deleted
//! keys, and the impact of heavy writers on other clients.
//!
//! With all kinds of faults combined, there is no bound on latency. Each scenario therefore has at most four nodes and
//! one kind of fault. The seed selects the scenario and randomizes the load and delays. All checks of an ordinary run
//! also apply.

pub mod catch_ups;
mod counters;
mod deletes;
mod expiry;
mod heavy_writers;
mod lock_queues;
mod range_locks;
mod scans;
mod shared_locks;
mod steps;
pub(super) mod timers;
mod transactions;
mod watches;

use super::changes::{
    ScenarioOutcome,
    stage::{NEVER_MICROS, ScenarioDriver, StepResult},
};
use crate::simulator::{
    plan::{Options, Plan, Storage},
    report::trace::Trace,
    world::World,
};

/// A scenario definition: its name, a function that adjusts the plan, and a function that drives the run.
type Scenario = (&'static str, fn(&mut Plan), fn(&mut ScenarioDriver) -> StepResult);

const SCENARIOS: &[Scenario] = &[
    ("a scan passes many deleted keys", scans::small_turns, scans::deleted_keys),
    ("a watch has no changes for long, and then its reader stops", watches::short_history, watches::quiet_then_stopped),
    ("the leader of a key with a deadline crashes", default_plan, expiry::election),
    ("a replica that has just started gets the leadership", default_plan, expiry::leader_transfer),
    ("all nodes restart", default_plan, expiry::restart_of_all),
    ("a deposed leader is ahead of the shard's time", default_plan, expiry::deposed_leader),
    ("many keys are due at once", default_plan, expiry::mass_expiry),
    ("transactions lock two keys in opposite orders", transactions::two_shards, transactions::opposite_orders),
    ("one node after the other crashes while a key has a deadline", default_plan, expiry::rolling_restarts),
    ("transactions that only read meet a writer", transactions::two_shards, transactions::readers_yield_to_writer),
    ("a key is due during a restore", default_plan, expiry::during_a_restore),
    ("each commit sets more deadlines than a small expiry ends", expiry::slow_syncs, expiry::writers_outrun_commits),
    ("values that were compressed are deleted", deletes::always_compressed, deletes::compressed_values),
    ("keys are deleted from a full disk", deletes::one_small_disk, deletes::full_disk),
    ("keys are deleted from a full disk with a chosen reserve", deletes::chosen_reserve, deletes::full_disk),
    ("a bulk load leaves raw deltas", deletes::always_compressed, deletes::bulk_load),
    ("readers lock keys beside due timers", timers::long_held_locks, timers::readers_lock_a_partition),
    ("delayed messages come due on a full disk", timers::small_disk, timers::due_messages_fill_the_disk),
    ("forged timers come due", default_plan, timers::forged_timers),
    ("long puts fill the log of a shard", heavy_writers::small_shard, heavy_writers::small_puts),
    ("long puts fill the memory of all nodes", heavy_writers::small_nodes, heavy_writers::small_puts),
    (
        "a shard is written faster than the rate of its replacement",
        heavy_writers::slow_moves,
        heavy_writers::replacement,
    ),
    ("many transactions read keys that are rarely written", transactions::two_shards, shared_locks::hot_keys),
    ("transactions read what the others write", transactions::two_shards, shared_locks::crossing),
    ("a transaction reads the keys of busy writers", shared_locks::three_shards, shared_locks::busy_writers),
    ("many callers repeat a random shape of transaction", lock_queues::four_shards, lock_queues::random_shape),
    ("a transaction locks the counter of a flash sale", lock_queues::slow_syncs, lock_queues::flash_sale),
    ("the coordinators of waiting transactions are gone", lock_queues::four_shards, lock_queues::abandoned_waiters),
    ("more callers write a key than it can serve", lock_queues::slow_syncs, lock_queues::overloaded_key),
    (
        "many transactions write to the range that they scan",
        lock_queues::four_shards,
        range_locks::writers_of_one_range,
    ),
    (
        "many transactions scan a range that is rarely written",
        lock_queues::four_shards,
        range_locks::readers_of_one_range,
    ),
    ("many callers increment the same counters", lock_queues::slow_syncs, counters::random_shape),
    ("increments share a counter with its readers", lock_queues::slow_syncs, counters::among_readers),
    ("some increments also wait for a shared key", lock_queues::slow_syncs, counters::convoy),
    ("counter groups meet cuts, a split, a move and a restart", counters::constant_rush, counters::disturbances),
];

/// Number of scenarios that check latency and resource limits. Any range of this many consecutive seeds runs each
/// scenario once.
pub const SCENARIO_COUNT: u64 = SCENARIOS.len() as u64;

/// Runs the latency or resource limit scenario that `seed` selects, and checks the run for violations.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> ScenarioOutcome {
    run_scenario(SCENARIOS[(seed.wrapping_sub(1) % SCENARIO_COUNT) as usize], seed, trace)
}

/// Runs the latency or resource limit scenario with the given name, and checks the run for violations. Selecting by
/// name keeps a saved seed reproducible when more scenarios are added.
///
/// # Panics
/// Panics if there is no scenario with that name.
#[must_use]
pub fn run_named(name: &str, seed: u64, trace: Trace) -> ScenarioOutcome {
    let scenario = SCENARIOS.iter().find(|(other, ..)| *other == name).expect("a scenario has this name");
    run_scenario(*scenario, seed, trace)
}

fn run_scenario((name, adjust, play): Scenario, seed: u64, trace: Trace) -> ScenarioOutcome {
    let light = Plan::draw(seed, Options { light: true, sim_secs: None });
    let mut plan = Plan { shards: 1, faults_micros: NEVER_MICROS, storage: Storage::MIXED, ..light };
    adjust(&mut plan);
    let mut world = World::new(plan, trace);
    let mut stage = ScenarioDriver::new(&mut world);
    let missed = stage.begin().and_then(|()| play(&mut stage)).err();
    ScenarioOutcome { name, failure: world.end().0.failure, missed }
}

fn default_plan(_: &mut Plan) {}
