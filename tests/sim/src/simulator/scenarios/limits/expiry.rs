//! Scenarios that bound how late keys expire. In the scenarios with a single expiring key, nothing else is written in
//! the meantime, so no other entry advances the shard's time.

use std::{cell::Cell, collections::BTreeMap};

use kv_core::{
    backup::{BackupNotes, BackupRequest, NotesUpdate, Restore},
    command::{Action, Command, Lifetime, Mutation, Transaction, decode_batch},
    io::Operation,
    level::Level,
    log::record::LogEntry,
    range::KeyRange,
    types::{LogIndex, NodeId, Ttl, Value},
    watch::EventKind,
};

use super::steps::{leader, until_answered, write};
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{SECOND, SHARD, ScenarioDriver, StepResult, writes_entry},
    world::data::key,
};

/// The usual limit on the number of keys that one Raft entry expires. The shard may exceed it to keep up with a high
/// rate of writes that set a TTL.
const KEYS_PER_EXPIRY_MAX: usize = 256;
/// Number of keys per hash tag, all of which are written by one transaction.
const KEYS_PER_TAG: usize = 128;

fn ttl(seconds: u64) -> Ttl {
    Ttl::from_millis(seconds * 1_000).expect("the times are short")
}

/// Writes a key with a TTL of `seconds`, and returns the simulated time at which it should expire.
fn write_with_ttl(stage: &mut ScenarioDriver, number: usize, seconds: u64) -> Result<u64, &'static str> {
    stage.world.closing = true;
    write(stage, key(0, number), Action::PutWithTtl(stage.world.data.value(number), ttl(seconds)))?;
    stage.world.take_effects();
    stage.world.data.versions.of(&key(0, number)).last().ok_or("the key is written")?;
    Ok(stage.world.now + seconds * SECOND)
}

/// Runs the simulation until time `micros`, and fails the run if any key with a TTL still exists.
fn assert_expired_at(stage: &mut ScenarioDriver, micros: u64) {
    stage.world.run_until(micros.max(stage.world.now));
    stage.world.take_effects();
    if let Some(key) = stage.world.observer.key_with_deadline(|_| true) {
        stage.world.fail("no key stays much longer than its time", format!("{key:?} is still there"));
    }
}

fn restart(stage: &mut ScenarioDriver, node: usize) {
    stage.world.stop(node, true, "loses power");
    stage.world.schedule_start(node, SECOND);
}

fn transfer(stage: &mut ScenarioDriver, to: usize) -> StepResult {
    let leader = leader(stage)?;
    stage.world.ask_for_transfer(leader, SHARD, NodeId(to as u64 + 1));
    stage.until("the leadership has moved", |world| world.leader_of(SHARD) == Some(to))
}

/// Writes a key with a TTL, and returns the simulated time at which it should expire. The TTL is long enough that the
/// shard only records the current time in its Raft log every 8 s.
fn write_with_long_ttl(stage: &mut ScenarioDriver) -> Result<u64, &'static str> {
    stage.until("the shard has level 3", |world| world.observer.level(SHARD) >= Some(Level::SHARED_TIME))?;
    write_with_ttl(stage, 0, 250)
}

/// Checks that a leader election doesn't restart a key's TTL.
pub(crate) fn election(stage: &mut ScenarioDriver) -> StepResult {
    let due = write_with_long_ttl(stage)?;
    stage.run_for(6 * SECOND);
    let leader = leader(stage)?;
    stage.world.stop(leader, true, "loses power");
    assert_expired_at(stage, due + 2 * SECOND);
    Ok(())
}

/// Checks that a key expires on time after leadership is transferred to a replica that has just restarted. The new
/// leader must learn the shard's TTL clock as part of the transfer.
pub(crate) fn leader_transfer(stage: &mut ScenarioDriver) -> StepResult {
    let due = write_with_ttl(stage, 0, 30)?;
    stage.run_for(20 * SECOND);
    let other = (leader(stage)? + 1) % 3;
    restart(stage, other);
    stage.run_for(4 * SECOND);
    transfer(stage, other)?;
    assert_expired_at(stage, due + 2 * SECOND);
    Ok(())
}

/// Runs the simulation for `micros` microseconds, and returns how far the shard's TTL clock fell behind during that
/// time.
///
/// Replicas count time from the moment they apply a `Time` command. The clock therefore falls behind while the shard
/// has no leader and such a command is logged but not yet applied anywhere. `timed` tracks the log index of the latest
/// `Time` command.
fn run_measuring_lost_time(stage: &mut ScenarioDriver, micros: u64, timed: &Cell<LogIndex>) -> u64 {
    const STEP_MICROS: u64 = 10_000;
    let note = |entry: &LogEntry| {
        if decode_batch(&entry.data).is_ok_and(|commands| matches!(commands.first(), Some(Command::Time(_)))) {
            timed.set(timed.get().max(entry.index));
        }
        false
    };
    let mut lost = 0;
    for _ in 0..micros / STEP_MICROS {
        stage.within(STEP_MICROS, |world| (0..world.machines.len()).any(|node| writes_entry(world, node, note)));
        let statuses = || stage.world.machines.iter().filter_map(|machine| machine.shard_status(SHARD));
        let waits = statuses().all(|status| status.applied < timed.get())
            && statuses().any(|status| status.last_index >= timed.get());
        if waits && stage.world.leader_of(SHARD).is_none() {
            lost += STEP_MICROS;
        }
    }
    lost
}

/// Checks that rolling restarts don't delay a key's expiry. Each round restarts both followers and then the leader, so
/// a quorum is always up but every new leader has only just started. In every second round, the leader is back before
/// the followers notice its absence.
pub(crate) fn rolling_restarts(stage: &mut ScenarioDriver) -> StepResult {
    let mut due = write_with_long_ttl(stage)?;
    let timed = Cell::default();
    for round in 0..6 {
        due += run_measuring_lost_time(stage, 2 * SECOND, &timed);
        stage.until("the shard has a leader", |world| world.leader_of(SHARD).is_some())?;
        let leader = leader(stage)?;
        for step in 1..=3 {
            let node = (leader + step) % 3;
            stage.world.stop(node, true, "loses power");
            stage.world.schedule_start(node, if step == 3 && round % 2 == 0 { SECOND } else { SECOND / 100 });
            due += run_measuring_lost_time(stage, 3 * SECOND / 2, &timed);
        }
    }
    assert_expired_at(stage, due + SECOND);
    Ok(())
}

/// Checks that a crash of all nodes delays a key's expiry only by the downtime plus a thirtieth of the key's remaining
/// TTL.
pub(crate) fn restart_of_all(stage: &mut ScenarioDriver) -> StepResult {
    let due = write_with_ttl(stage, 0, 60)?;
    stage.run_for(29 * SECOND);
    (0..3).for_each(|node| restart(stage, node));
    assert_expired_at(stage, due + 4 * SECOND);
    Ok(())
}

/// Checks that a deposed leader doesn't expire a key early when it regains leadership.
///
/// The followers restart while the leader is paused, so the shard's TTL clock falls behind the old leader's estimate of
/// it. A key is then written with a TTL, and leadership is transferred back to the old leader.
pub(crate) fn deposed_leader(stage: &mut ScenarioDriver) -> StepResult {
    let first_due = write_with_long_ttl(stage)?;
    stage.run_for(6 * SECOND);
    let old = leader(stage)?;
    stage.world.machines[old].paused_until = stage.world.now + 4 * SECOND;
    (0..3).filter(|node| *node != old).for_each(|node| restart(stage, node));
    stage.run_for(3 * SECOND);
    let due = write_with_ttl(stage, 1, 45)?;
    stage.run_for(2 * SECOND);
    transfer(stage, old)?;
    assert_expired_at(stage, due.max(first_due + 8 * SECOND) + 2 * SECOND);
    Ok(())
}

/// Checks that no key expires while a backup is being restored. A restore writes keys in any order, so if keys did
/// expire, a topic's timer could fire too early.
pub(crate) fn during_a_restore(stage: &mut ScenarioDriver) -> StepResult {
    let note = |stage: &mut ScenarioDriver, progress| {
        let restore = Restore { number: 1, backup: 1, progress };
        let note = NotesUpdate { notes: BackupNotes { restore, ..BackupNotes::default() }, ..NotesUpdate::default() };
        let leader = leader(stage)?;
        stage.world.ask_for(leader, SHARD, Operation::Backup(Box::new(BackupRequest::Note(note))));
        stage.until("the restore is noted", |world| {
            world.observer.header(SHARD).is_some_and(|header| header.notes.restore == restore)
        })
    };
    stage
        .until("the shard has level 4", |world| world.observer.level(SHARD) >= Some(Level::RESTORES_WITHOUT_EXPIRY))?;
    let due = write_with_ttl(stage, 0, 5)?;
    stage.run_for(2 * SECOND);
    note(stage, Restore::CHECKING)?;

    stage.world.run_until(due + 3 * SECOND);
    if stage.world.observer.key_with_deadline(|_| true).is_none() {
        stage.world.fail("no key expires during a restore", "the key is gone".to_owned());
    }
    note(stage, Restore::ENDED)?;
    assert_expired_at(stage, stage.world.now + SECOND);
    Ok(())
}

/// Starts a transaction that writes `KEYS_PER_TAG` keys under one hash tag with the given TTL, without waiting for the
/// response.
fn begin_timed_writes(stage: &mut ScenarioDriver, tag: usize, ttl: Ttl) {
    let put = |number| Mutation { key: key(tag, number), put: Some((Value::default(), Lifetime::For(ttl))) };
    let transaction = Transaction { mutations: (0..KEYS_PER_TAG).map(put).collect(), ..Transaction::default() };
    stage.world.call(0, Operation::Transact(Box::new(transaction)));
}

/// Checks that 6,144 keys that are due at the same time expire in small batches and within half a second. One batch per
/// tick would take 1.2 s.
pub(crate) fn mass_expiry(stage: &mut ScenarioDriver) -> StepResult {
    const TAGS: usize = 48;
    for tag in 0..TAGS {
        begin_timed_writes(stage, tag, ttl(2));
        if (tag + 1).is_multiple_of(12) {
            until_answered(stage)?;
        }
    }
    assert_expired_at(stage, stage.world.now + 2 * SECOND + SECOND / 2);

    let all = KeyRange::default();
    let mut counts = BTreeMap::new();
    for version in stage.world.data.versions.within(&all).flat_map(|(_, versions)| versions) {
        *counts.entry(version.at).or_default() += usize::from(version.change.kind == EventKind::Expired);
    }
    if let Some(count) = counts.values().find(|count: &&usize| **count > KEYS_PER_EXPIRY_MAX) {
        stage.world.fail("the work of a turn is bounded", format!("{count} keys have expired at once"));
    }
    (counts.values().sum::<usize>() == TAGS * KEYS_PER_TAG).ok_or("all keys have expired")
}

pub(crate) fn slow_syncs(plan: &mut Plan) {
    plan.costs.sync_micros_min = 40_000;
    plan.costs.sync_micros_max = 40_000;
}

/// Checks that key expiry keeps up when clients write 512 keys with a TTL per WAL sync, for two seconds. If each Raft
/// entry expired a fixed batch of 256 keys, expiry would fall further and further behind.
pub(crate) fn writers_outrun_commits(stage: &mut ScenarioDriver) -> StepResult {
    const TAGS: usize = 200;
    stage.world.closing = true;
    let short = Ttl::from_millis(100).expect("the time is short");
    for tag in 0..TAGS {
        begin_timed_writes(stage, tag, short);
        stage.run_for(SECOND / 100);
    }

    // This key was written 0.8 s ago, which is long enough for its TTL, its own commit and two expiry batches.
    stage.world.take_effects();
    let old = key(TAGS - 80, KEYS_PER_TAG - 1);
    if stage.world.data.versions.of(&old).last().ok_or("the key is written")?.exists() {
        stage.world.fail("expiry keeps up with the writes", format!("{old:?} is still there"));
    }
    until_answered(stage)
}
