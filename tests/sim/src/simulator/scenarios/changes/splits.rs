//! Scenarios for shard splits. Initially `a` is the shard's leader, `b` and `c` are followers, and `d`, `e` and `f`
//! have no replica of the shard.

use kv_core::{
    command::{Command, decode_batch},
    log::record::{LogEntry, Record},
    shard_map::Split,
};

use super::stage::{CHILD, SECOND, SHARD, ScenarioDriver, StepResult, holds, writes, writes_entry};
use crate::simulator::world::cluster::disturbances::MessageFilter;

/// Requests a split, and waits until `node` is about to write the split entry to its WAL.
fn propose(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    let is_split = |entry: &LogEntry| {
        decode_batch(&entry.data)
            .is_ok_and(|commands| commands.iter().any(|command| matches!(command, Command::Split(_))))
    };
    stage.request_split()?;
    stage.until("the split is proposed", |world| writes_entry(world, node, is_split))
}

/// Stalls the followers' disks so that the split entry stays uncommitted. Writes queue up behind it, and the leader
/// proposes the split again.
pub(super) fn uncommitted(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, ..] = stage.nodes(SHARD);
    propose(stage, a)?;
    for node in [b, c] {
        stage.world.machines[node].stalled_until = stage.world.now + SECOND;
    }
    stage.until_split()
}

/// Crashes all replicas after the split entry has divided the shard's range, but before any disk has the new shard.
pub(super) fn all_crash(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, ..] = stage.nodes(SHARD);
    propose(stage, a)?;
    stage.slow_checkpoints(Some(4 * SECOND));
    stage.run_for(3 * SECOND);
    for node in [a, b, c] {
        stage.restart(node);
    }
    // The replicas elect a leader, and so learn the commit index, before their states are loaded.
    stage.run_for(3 * SECOND);
    Ok(())
}

/// Slows one node during a split, so that the new shard elects a leader while that node is still copying its files.
pub(super) fn slow_node(stage: &mut ScenarioDriver) -> StepResult {
    let [a, ..] = stage.nodes(SHARD);
    propose(stage, a)?;
    stage.slow_checkpoints(Some(SECOND / 20));
    stage.until("the checkpoint of the split is confirmed", |world| {
        world.machines[a].shard_status(SHARD).is_some_and(|status| status.confirmed.is_some())
    })?;
    stage.world.machines[a].slow_factor = 10;
    stage.until("the slow node has the new shard", |world| holds(world, a, CHILD))
}

/// Crashes a node after it writes the split child's files, but before it records the replica's creation in its WAL. The
/// node returns after the split, creates an empty replica, and crashes again before that replica receives its data.
pub(super) fn files_without_creation(stage: &mut ScenarioDriver) -> StepResult {
    let [_, _, c, ..] = stage.nodes(SHARD);
    stage.request_split()?;
    stage.until("the creation is next", |world| {
        writes(world, c, |record| matches!(record, Record::Create { shard: CHILD, .. }))
    })?;
    stage.crash(c);
    stage.until_split()?;
    stage.run_for(2 * SECOND);
    stage.isolate(&[c], MessageFilter::Shard(CHILD));
    stage.world.schedule_start(c, 0);
    stage.until("the late node has the new shard", |world| holds(world, c, CHILD))?;
    stage.run_for(SECOND / 10);
    stage.restart(c);
    Ok(())
}

/// Requests a split during a move, while a learner has no state yet. The split must wait, because the shard is about to
/// move to other nodes.
pub(super) fn during_a_move(stage: &mut ScenarioDriver) -> StepResult {
    let [.., d, e, f] = stage.nodes(SHARD);
    stage.request_move(SHARD, &[d, e, f])?;
    stage.until_group("the last learner is added", |group| group.learners.len() == 3)?;
    stage.request_split()
}

/// Crashes the leader before it can commit the drop of the child's records, which loses the digest sum it computed for
/// them. After the next leader's drop, all replicas restart and load files that still contain those records.
pub(super) fn drop_interrupted(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, ..] = stage.nodes(SHARD);
    let is_drop = |entry: &LogEntry| {
        decode_batch(&entry.data)
            .is_ok_and(|commands| commands.iter().any(|command| matches!(command, Command::Drop(_))))
    };
    stage.request_split()?;
    stage.until_split()?;
    stage.isolate(&[a], MessageFilter::Shard(SHARD));
    stage.within(SECOND, |world| writes_entry(world, a, is_drop));
    stage.restart(a);
    stage.unmute();
    until_drop_confirmed(stage, b)?;
    for node in [a, b, c] {
        stage.restart(node);
    }
    Ok(())
}

/// Keeps a node down during two splits. After it restarts, it is still busy with the first checkpoint mark while it
/// applies the rest of the log. Its next checkpoint therefore contains both writes to a child's range and the drop of
/// that range.
pub(super) fn drops_replayed(stage: &mut ScenarioDriver) -> StepResult {
    let [_, _, c, ..] = stage.nodes(SHARD);
    stage.crash(c);
    for children in 1..=2 {
        stage.request_split()?;
        stage.until_dropped(children)?;
    }
    stage.world.schedule_start(c, 0);
    Ok(())
}

/// Keeps a node down until it is too late for it to copy the split child locally. By then the child is itself being
/// split and loses another node, so the second split can't finish without the late node.
pub(super) fn late_for_two_splits(stage: &mut ScenarioDriver) -> StepResult {
    let [_, b, c, ..] = stage.nodes(SHARD);
    stage.crash(c);
    stage.request_split()?;
    stage.until_dropped(1)?;
    stage.run_for(3 * SECOND);
    stage.request_split_of(CHILD)?;
    stage.until("the child's split is prepared", |world| {
        world.membership.map.members.splits.get(&CHILD).is_some_and(Split::is_prepared)
    })?;
    stage.lose(b);
    stage.world.schedule_start(c, 0);
    Ok(())
}

/// Requests a move right after a split while checkpoint threads are slow, so that the new replica may receive a base
/// file that still contains the child's records.
pub(super) fn move_after_drop(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, _, d, ..] = stage.nodes(SHARD);
    stage.request_split()?;
    until_drop_confirmed(stage, a)?;
    stage.move_to(SHARD, &[a, b, d])
}

/// Waits until `node` has a confirmed checkpoint that includes the drop of the child's records, which makes a
/// compaction due. Also slows down all checkpoint threads.
fn until_drop_confirmed(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    stage.until_dropped(1)?;
    let index = stage.world.observer.header(SHARD).map(|header| header.index);
    stage.slow_checkpoints(Some(SECOND / 20));
    stage.until("the drop is confirmed", |world| {
        world.machines[node].shard_status(SHARD).is_some_and(|status| status.confirmed >= index)
    })
}
