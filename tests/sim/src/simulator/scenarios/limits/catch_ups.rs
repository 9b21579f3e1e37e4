//! Scenarios in which watches go offline, fall out of the history and catch up. `sim --catch-ups` runs them.
//!
//! The watch checker verifies the events, and the model verifies the deletion rows. The scenarios add which watches
//! must lose their history, and which must not.

use std::ops::Range;

use kv_core::{
    command::{Lifetime, Mutation, Transaction},
    io::{Answer, Operation},
    range::KeyRange,
    ring,
    shard_map::Arc,
    types::Key,
    watch::ChangesRequest,
};

use super::{
    Scenario, run_scenario,
    steps::{leader, until_answered},
};
use crate::{
    invariants::data::watch,
    simulator::{
        plan::Plan,
        report::trace::Trace,
        scenarios::changes::{
            ScenarioOutcome,
            stage::{CHILD, SECOND, SHARD, ScenarioDriver, StepResult},
        },
        world::{
            World,
            cluster::disturbances::{MessageFilter, Mute},
            data::key,
        },
    },
};

/// The budget of a shard's deletion rows in the scenarios that set one, in bytes.
const BUDGET_BYTES: u64 = 64 * 1024;
/// Number of [long keys](long_keys) in one transaction. They fill more than one page of a catch-up.
const BATCH: usize = 64;

const SCENARIOS: &[Scenario] = &[
    ("a watch is offline during a restart, a split and a move", four_nodes, restart_split_and_move),
    ("deletes fill several pages", tiny_history, several_pages),
    ("the horizon rises between two pages", short_retention, horizon_rises),
    ("a watch resumes a catch-up without the option", tiny_history, option_dropped),
    ("watches without the option are offline during a restart", tiny_history, without_the_option),
    ("a scan follows a catch-up", one_node_with_rare_checkpoints, scan_afterwards),
    ("blobs are deleted while a watch is offline", small_budget, busy_neighbour),
    ("deletes far exceed their budget", small_budget, endless_deletes),
    ("a parent forgets its deletes during a stalled split", constant_compactions, stalled_split),
];

/// Number of catch-up scenarios. Any range of this many consecutive seeds runs each scenario once.
pub const SCENARIO_COUNT: u64 = SCENARIOS.len() as u64;

/// Runs the catch-up scenario that `seed` selects, and checks the run for violations.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> ScenarioOutcome {
    run_scenario(SCENARIOS[(seed.wrapping_sub(1) % SCENARIO_COUNT) as usize], seed, trace)
}

fn tiny_history(plan: &mut Plan) {
    plan.settings.watch_history_bytes = 1024;
    plan.settings.checkpoint_ticks = 20;
}

fn four_nodes(plan: &mut Plan) {
    tiny_history(plan);
    plan.nodes = 4;
    plan.members.splits = 1;
}

/// Shortens the retention to 12 s.
fn short_retention(plan: &mut Plan) {
    tiny_history(plan);
    plan.settings.catch_up_hour_micros = SECOND / 2;
}

fn constant_compactions(plan: &mut Plan) {
    short_retention(plan);
    plan.merge_deltas = 2;
    plan.members.splits = 1;
}

fn one_node_with_rare_checkpoints(plan: &mut Plan) {
    tiny_history(plan);
    plan.nodes = 1;
    plan.replication = 1;
    plan.settings.checkpoint_ticks = 100;
}

fn small_budget(plan: &mut Plan) {
    tiny_history(plan);
    plan.nodes = 1;
    plan.replication = 1;
    plan.settings.catch_up_bytes = BUDGET_BYTES;
}

/// Checks that a watch catches up from a position in an earlier generation, in both halves of a split shard.
fn restart_split_and_move(stage: &mut ScenarioDriver) -> StepResult {
    put_spread(stage, 0..32)?;
    add_offline_watches(stage, &[("{", true)]);
    delete_spread(stage, 0..12)?;
    restart_all(stage)?;
    put_spread(stage, 8..20)?;

    stage.request_split()?;
    stage.until_split()?;
    stage.until_dropped(1)?;
    let mut nodes = [0, 1, 2, 3];
    nodes.sort_by_key(|node| stage.world.machines[*node].shard_status(SHARD).is_some());
    stage.move_to(SHARD, &nodes[..3])?;
    delete_spread(stage, 16..28)?;

    resume(stage, &[0]);
    has_caught_up(stage)
}

/// Deletes keys that were written before and after the watch went offline. Their tombstones fill whole sections, which
/// the catch-up skips, so it finds the older entries of deleted keys.
fn several_pages(stage: &mut ScenarioDriver) -> StepResult {
    put(stage, long_keys("{t0}", 1))?;
    add_offline_watches(stage, &[("{", true)]);
    put(stage, long_keys("{t0}", 0))?;
    stage.run_for(3 * SECOND);
    delete(stage, long_keys("{t0}", 0))?;
    delete(stage, long_keys("{t0}", 1))?;
    stage.run_for(3 * SECOND);

    resume(stage, &[0]);
    has_caught_up(stage)
}

fn horizon_rises(stage: &mut ScenarioDriver) -> StepResult {
    interrupt_a_catch_up(stage)?;
    stage.run_for(20 * SECOND);
    resume(stage, &[1]);
    Ok(())
}

fn option_dropped(stage: &mut ScenarioDriver) -> StepResult {
    interrupt_a_catch_up(stage)?;
    stage.world.data.watches[0].checker.allows_catch_up = false;
    resume(stage, &[1]);
    Ok(())
}

/// Checks that only a watch whose keys didn't change resumes without the option. Also checks that a position without a
/// generation can't catch up, because it could be from a history that a restore discarded.
fn without_the_option(stage: &mut ScenarioDriver) -> StepResult {
    put_spread(stage, 0..2)?;
    add_offline_watches(stage, &[("{t1}", false), ("{t0}", false)]);
    put(stage, long_keys("{t0}", 0))?;
    restart_all(stage)?;

    let request = ChangesRequest {
        range: KeyRange::default(),
        arc: Arc::RING,
        after: Some(stage.world.data.watches[0].token_revision().ok_or("the watch has started")?),
        generation: None,
        unlisted: None,
        keys_only: false,
        catch_up: true,
        since: None,
    };
    let leader = leader(stage)?;
    let id = stage.world.ask_for_answer(leader, SHARD, Operation::Changes(Box::new(request)));
    stage.run_for(SECOND);
    if let Some(Ok(Answer::Changes(Some(changes)))) = stage.world.take_answer(id)
        && changes.missed_after.is_some()
    {
        stage.world.fail(watch::NAME, "a position without a generation catches up".to_owned());
    }

    resume(stage, &[0, 1]);
    Ok(())
}

/// Checks that a catch-up that sees only tombstones doesn't hide the unchanged keys between them from later scans.
fn scan_afterwards(stage: &mut ScenarioDriver) -> StepResult {
    let keys = |numbers: Range<usize>| numbers.map(|number| key(0, number)).collect::<Vec<_>>();
    put(stage, keys(100..228))?;
    stage.run_for(6 * SECOND);
    add_offline_watches(stage, &[("{t0}", true)]);
    delete(stage, keys(101..228))?;
    stage.run_for(SECOND / 5);
    resume(stage, &[0]);

    stage.world.scan_all(KeyRange::prefix(b"{t0}"));
    stage.until("the scan is complete", |world| world.data.scans.is_empty())?;
    has_caught_up(stage)
}

/// Checks that deletes without rows spare the budget of other keys, and that a watch of those deletes reports a loss.
fn busy_neighbour(stage: &mut ScenarioDriver) -> StepResult {
    put_spread(stage, 0..8)?;
    add_offline_watches(stage, &[("{", true), ("", true)]);
    delete_spread(stage, 0..4)?;
    for batch in 0..3 {
        put(stage, long_keys("blobs/{t0}", batch))?;
        delete(stage, long_keys("blobs/{t0}", batch))?;
    }
    restart_all(stage)?;

    resume(stage, &[0, 1]);
    has_caught_up(stage)
}

/// Checks that forgotten rows leave the disk. The rows take 12 MiB, three times what justifies a major compaction.
fn endless_deletes(stage: &mut ScenarioDriver) -> StepResult {
    const BATCHES: usize = 96;
    for batch in 0..BATCHES {
        put(stage, long_keys("{t0}", batch))?;
        delete(stage, long_keys("{t0}", batch))?;
        stage.run_for(SECOND / 10);
    }
    stage.run_for(20 * SECOND);

    let machine = &stage.world.machines[0];
    let status = machine.shard_status(SHARD).ok_or("the node has a replica")?;
    let (_, rows) = machine.store.deletion_rows(status.replica).ok_or("the replica has files")?;
    if status.deletion_bytes > BUDGET_BYTES || rows.len() > BATCHES * BATCH / 2 {
        let what = format!("the files have {} rows, and {} bytes are not forgotten", rows.len(), status.deletion_bytes);
        stage.world.fail("deletion rows stay within their budget", what);
    }
    Ok(())
}

/// Keeps a split's child from electing a leader, while the parent raises its own horizon and compacts its files. The
/// parent must keep the child's rows meanwhile.
fn stalled_split(stage: &mut ScenarioDriver) -> StepResult {
    put_spread(stage, 0..16)?;
    delete_spread(stage, 0..16)?;
    stage.request_split()?;
    stage.until("the shard is cut", |world| {
        world.observer.header(SHARD).is_some_and(|header| !header.offshoots.is_empty())
    })?;
    stage.world.mutes.push(Mute { sides: [vec![0, 1, 2], vec![0, 1, 2]], about: MessageFilter::Shard(CHILD) });

    let arc = stage.world.observer.header(SHARD).and_then(|header| header.arc).ok_or("the shard has an arc")?;
    let mut keys = (0..64).map(|tag| key(tag, 1));
    let own = keys.find(|key| arc.contains(ring::position(key.as_bytes()))).ok_or("the parent has a key")?;
    for _ in 0..60 {
        put(stage, vec![own.clone()])?;
        stage.run_for(SECOND);
    }
    stage.world.mutes.clear();
    stage.until_split()
}

/// Takes a watch offline after the first page of a catch-up.
fn interrupt_a_catch_up(stage: &mut ScenarioDriver) -> StepResult {
    put(stage, long_keys("{t0}", 0))?;
    add_offline_watches(stage, &[("{", true)]);
    delete(stage, long_keys("{t0}", 0))?;
    stage.run_for(SECOND);

    stage.world.pause_watch(0, 0);
    stage.until("the catch-up has started", |world| world.data.watches[0].checker.is_catching_up())?;
    stage.world.take_watch_offline(0);
    Ok(())
}

/// Starts a watch for each prefix, with or without the option `catch_up`, and takes it offline once it has a token.
fn add_offline_watches(stage: &mut ScenarioDriver, watches: &[(&str, bool)]) {
    for (number, (prefix, allows_catch_up)) in watches.iter().enumerate() {
        stage.world.add_watch(KeyRange::prefix(prefix.as_bytes()), false, 0);
        stage.world.data.watches[number].checker.allows_catch_up = *allows_catch_up;
    }
    stage.run_for(SECOND);
    (0..watches.len()).for_each(|number| stage.world.take_watch_offline(number));
}

/// Resumes all watches, which must then receive every change. `losses` is how often each must report lost history.
fn resume(stage: &mut ScenarioDriver, losses: &[u32]) {
    (0..losses.len()).for_each(|number| stage.world.pause_watch(number, 0));
    stage.run_for(2 * SECOND);
    stage.world.take_effects();
    stage.world.wait_for(stage.world.now + 10 * SECOND, watch::NAME, World::undelivered_change);

    let reported: Vec<_> = stage.world.data.watches.iter().map(|watching| watching.losses).collect();
    if reported != losses {
        stage.world.fail(watch::NAME, format!("the watches lost their history {reported:?} times, not {losses:?}"));
    }
}

fn has_caught_up(stage: &ScenarioDriver) -> StepResult {
    (stage.world.data.watches[0].catch_ups > 0).ok_or("the watch needs a catch-up")
}

/// Waits for a checkpoint and restarts all nodes, which empties their histories.
fn restart_all(stage: &mut ScenarioDriver) -> StepResult {
    stage.run_for(3 * SECOND);
    (0..stage.world.machines.len()).for_each(|node| stage.restart(node));
    stage.run_for(3 * SECOND);
    stage.until("the shard has a leader", |world| world.leader_of(SHARD).is_some())
}

/// Returns the keys of one batch, each about 2 KiB long.
fn long_keys(prefix: &str, batch: usize) -> Vec<Key> {
    let long_key = |number| Key::new(format!("{prefix}{batch:03}/{number:03}{}", ".".repeat(2_048)));
    (0..BATCH).map(|number| long_key(number).expect("it is below the limit")).collect()
}

/// Puts one key in each of the hash tags, so that both halves of a split get some.
fn put_spread(stage: &mut ScenarioDriver, mut tags: Range<usize>) -> StepResult {
    tags.try_for_each(|tag| put(stage, vec![key(tag, 0)]))
}

fn delete_spread(stage: &mut ScenarioDriver, mut tags: Range<usize>) -> StepResult {
    tags.try_for_each(|tag| delete(stage, vec![key(tag, 0)]))
}

fn put(stage: &mut ScenarioDriver, keys: Vec<Key>) -> StepResult {
    let value = stage.world.data.value(0);
    transact(
        stage,
        keys.into_iter().map(|key| Mutation { key, put: Some((value.clone(), Lifetime::Forever)) }).collect(),
    )
}

fn delete(stage: &mut ScenarioDriver, keys: Vec<Key>) -> StepResult {
    transact(stage, keys.into_iter().map(|key| Mutation { key, put: None }).collect())
}

/// Runs a transaction and waits for the response. Also stops the ordinary workload, which these scenarios don't need.
fn transact(stage: &mut ScenarioDriver, mutations: Vec<Mutation>) -> StepResult {
    stage.world.closing = true;
    stage.world.data.last += 1;
    let transaction = Transaction { mutations, ..Transaction::default() };
    stage.world.call(0, Operation::Transact(Box::new(transaction))).ok_or("the transaction is a new one")?;
    until_answered(stage)
}
