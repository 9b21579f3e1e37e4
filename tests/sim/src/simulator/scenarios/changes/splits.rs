//! Scenarios for shard splits. Initially `a` is the shard's leader, `b` and `c` are followers, and `d`, `e` and `f`
//! have no replica of the shard.

use kv_core::{
    command::{Command, decode_batch},
    log::record::{LogEntry, Record},
    shard_map::Split,
};

use super::stage::{CHILD, SECOND, SHARD, ScenarioDriver, StepResult, holds, writes, writes_entry};
use crate::simulator::world::cluster::disturbances::MessageFilter;

/// Requests a shard split, and waits until `node` is about to write the Raft entry for the split to its WAL.
fn propose(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    let is_split = |entry: &LogEntry| {
        decode_batch(&entry.data)
            .is_ok_and(|commands| commands.iter().any(|command| matches!(command, Command::Split(_))))
    };
    stage.request_split()?;
    stage.until("the split is proposed", |world| writes_entry(world, node, is_split))
}

/// Stalls the followers' disks so that the Raft entry for a shard split stays uncommitted. Writes queue up behind that
/// entry, and the leader proposes the split again.
pub(super) fn uncommitted(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, ..] = stage.nodes(SHARD);
    propose(stage, a)?;
    for node in [b, c] {
        stage.world.machines[node].stalled_until = stage.world.now + SECOND;
    }
    stage.until_split()
}

/// Crashes all replicas after a split's Raft entry has divided the shard's hash range, but before any node has stored
/// the new shard on disk.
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

/// Slows one node during a shard split, so that the new shard elects a leader while the slow node is still copying
/// files for its own replica.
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

/// Crashes a node during a split, after it writes the child shard's files but before it records the new replica in its
/// WAL. The node returns after the split, creates an empty replica, and crashes again before that replica receives its
/// data.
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

/// Requests a shard split during a replica move, while a learner has not received any data yet. The split must wait,
/// because the shard is about to move to other nodes.
pub(super) fn during_a_move(stage: &mut ScenarioDriver) -> StepResult {
    let [.., d, e, f] = stage.nodes(SHARD);
    stage.request_move(SHARD, &[d, e, f])?;
    stage.until_group("the last learner is added", |group| group.learners.len() == 3)?;
    stage.request_split()
}

/// After a split, crashes the parent shard's leader before it can commit the entry that drops the child shard's
/// records. The checksum that the leader computed for those records is lost. Once the next leader has dropped them, all
/// replicas restart and load files that still contain the records.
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

/// Keeps a node down during two shard splits. After restarting, the node is still busy with its first checkpoint while
/// it applies the rest of the Raft log. Its next checkpoint therefore contains both writes to a child shard's range and
/// the deletion of that range from the parent.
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

/// Keeps a node down during a split until it can no longer create the child shard from its own copy of the parent. By
/// the time it returns, the child is itself being split and has lost another node, so the second split can't finish
/// without the returning node.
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

/// Requests a replica move right after a split, while checkpoint threads are slow. The new replica may then receive a
/// base file that still contains the records of the split-off child shard.
pub(super) fn move_after_drop(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, _, d, ..] = stage.nodes(SHARD);
    stage.request_split()?;
    until_drop_confirmed(stage, a)?;
    stage.move_to(SHARD, &[a, b, d])
}

/// Waits until `node` has a quorum-confirmed checkpoint in which the parent shard of a split has dropped the child
/// shard's records. That makes a compaction due. Also slows down all checkpoint threads.
fn until_drop_confirmed(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    stage.until_dropped(1)?;
    let index = stage.world.observer.header(SHARD).map(|header| header.index);
    stage.slow_checkpoints(Some(SECOND / 20));
    stage.until("the drop is confirmed", |world| {
        world.machines[node].shard_status(SHARD).is_some_and(|status| status.confirmed >= index)
    })
}
