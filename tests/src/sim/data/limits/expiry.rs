//! How late keys go. Nothing else is written meanwhile, so no other entry brings the shard's time.

use std::collections::BTreeMap;

use kv_core::{
    command::{Action, Mutation, Transaction},
    io::Operation,
    range::KeyRange,
    state::NOTE_MICROS,
    types::{NodeId, Ttl, Value},
    watch::EventKind,
};

use super::{super::key, leader, until_answered, write};
use crate::sim::scenarios::changes::stage::{Reached, SECOND, SHARD, Stage};

/// Most keys that expire by one entry, as the manual says.
const KEYS_AT_ONCE_MAX: usize = 256;

fn ttl(seconds: u64) -> Ttl {
    Ttl::from_millis(seconds * 1_000).expect("the times are short")
}

/// Writes a key with a time to live, and returns when it is due.
fn write_timed(stage: &mut Stage, number: usize, seconds: u64) -> Result<u64, &'static str> {
    stage.world.closing = true;
    write(stage, key(0, number), Action::PutWithTtl(stage.world.data.value(number), ttl(seconds)))?;
    stage.world.take_effects();
    stage.world.data.versions.of(&key(0, number)).last().ok_or("the key is written")?;
    Ok(stage.world.now + seconds * SECOND)
}

/// Fails the run unless all keys with deadlines are gone at this time.
fn judge_gone_at(stage: &mut Stage, micros: u64) {
    stage.world.run_until(micros.max(stage.world.now));
    stage.world.take_effects();
    if let Some(key) = stage.world.observer.key_with_deadline() {
        stage.world.fail("no key stays much longer than its time", format!("{key:?} is still there"));
    }
}

fn restart(stage: &mut Stage, node: usize) {
    stage.world.stop(node, true, "loses power");
    stage.world.schedule_start(node, SECOND);
}

fn transfer(stage: &mut Stage, to: usize) -> Reached {
    let leader = leader(stage)?;
    stage.world.ask_for_transfer(leader, SHARD, NodeId(to as u64 + 1));
    stage.until("the leadership has moved", |world| world.leader_of(SHARD) == Some(to))
}

/// An election does not give a key its time again.
pub(crate) fn election(stage: &mut Stage) -> Reached {
    let due = write_timed(stage, 0, 30)?;
    stage.pass(20 * SECOND);
    let leader = leader(stage)?;
    stage.world.stop(leader, true, "loses power");
    judge_gone_at(stage, due + 2 * SECOND);
    Ok(())
}

/// A replica that has just started gets the time with the leadership.
pub(crate) fn hand_over(stage: &mut Stage) -> Reached {
    let due = write_timed(stage, 0, 30)?;
    stage.pass(20 * SECOND);
    let other = (leader(stage)? + 1) % 3;
    restart(stage, other);
    stage.pass(4 * SECOND);
    transfer(stage, other)?;
    judge_gone_at(stage, due + 2 * SECOND);
    Ok(())
}

/// A restart of all nodes costs less than the time between two notes.
pub(crate) fn restart_of_all(stage: &mut Stage) -> Reached {
    let due = write_timed(stage, 0, 200)?;
    stage.pass(170 * SECOND);
    (0..3).for_each(|node| restart(stage, node));
    judge_gone_at(stage, due + NOTE_MICROS);
    Ok(())
}

/// The followers restart while the leader is paused, so the shard's time falls behind the leader's estimate. Then a key gets
/// a deadline, and the old leader leads again. Its old estimate must not make that key go early.
pub(crate) fn deposed_leader(stage: &mut Stage) -> Reached {
    write_timed(stage, 0, 40)?;
    stage.pass(30 * SECOND);
    let old = leader(stage)?;
    stage.world.machines[old].paused_until = stage.world.now + 4 * SECOND;
    (0..3).filter(|node| *node != old).for_each(|node| restart(stage, node));
    stage.pass(5 * SECOND);
    let due = write_timed(stage, 1, 45)?;
    transfer(stage, old)?;
    judge_gone_at(stage, due + 2 * SECOND);
    Ok(())
}

/// 1,536 keys are due at once. They go in small entries, at the stated rate.
pub(crate) fn many_at_once(stage: &mut Stage) -> Reached {
    for tag in 0..12 {
        let put = |number| Mutation { key: key(tag, number), put: Some((Value::default(), Some(ttl(2)))) };
        let transaction = Transaction { mutations: (0..128).map(put).collect(), ..Transaction::default() };
        stage.world.call(0, Operation::Transact(Box::new(transaction)));
    }
    until_answered(stage)?;
    judge_gone_at(stage, stage.world.now + 2 * SECOND + SECOND / 2);
    let (all, mut counts) = (KeyRange::default(), BTreeMap::new());
    for version in stage.world.data.versions.within(&all).flat_map(|(_, versions)| versions) {
        *counts.entry(version.at).or_default() += usize::from(version.change.kind == EventKind::Expired);
    }
    if let Some(count) = counts.values().find(|count: &&usize| **count > KEYS_AT_ONCE_MAX) {
        stage.world.fail("the work of a turn is bounded", format!("{count} keys have expired at once"));
    }
    (counts.values().sum::<usize>() == 12 * 128).then_some(()).ok_or("all keys have expired")
}
