//! Scenarios for shard splits. Initially `a` is the shard's leader, `b` and `c` are followers, and `d`, `e` and `f`
//! have no replica of the shard.

use kv_core::{
    command::{Command, decode_batch},
    log::record::{LogEntry, Record},
    shard_map::Split,
};

use super::stage::{CHILD, SECOND, SHARD, ScenarioDriver, StepResult, holds, is_cut, writes, writes_entry};
use crate::simulator::world::cluster::disturbances::MessageFilter;

/// Requests a shard split, and waits until `node` is about to write the Raft entry for the split to its WAL.
fn propose(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    stage.request_split()?;
    stage.until("the split is proposed", |world| writes_entry(world, node, is_cut))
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

/// Crashes a node during a shard split, when it has written the child shard's files but has not yet recorded the new
/// replica in its WAL.
///
/// The node returns after the split and creates an empty replica of the child shard. It then crashes again before that
/// replica receives any data.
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

/// Interrupts the cleanup after a shard split, in which the parent shard drops the records that now belong to the
/// child.
///
/// The parent's leader crashes before it can commit the cleanup entry, and loses the checksum that it computed for
/// those records. Once the next leader has dropped them, all replicas restart and load files that still contain the
/// records.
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

/// Keeps a node down during two shard splits, so that it has to replay both when it restarts.
///
/// The node is still writing its first checkpoint while it applies the rest of the Raft log. Its next checkpoint of the
/// parent shard therefore covers both writes to a range and the removal of that range by a split.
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

/// Keeps a node down during a shard split, for so long that it can't build the child shard from its own replica of the
/// parent.
///
/// By the time the node returns, the child shard is itself being split and has lost another node. The second split
/// therefore can't finish without the returning node.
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

/// Waits until the parent shard of a split has dropped the child's records, and `node` has a quorum-confirmed
/// checkpoint that reflects this. A compaction is then due. Also slows down the checkpoint threads of all nodes.
fn until_drop_confirmed(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    stage.until_dropped(1)?;
    let index = stage.world.observer.header(SHARD).map(|header| header.index);
    stage.slow_checkpoints(Some(SECOND / 20));
    stage.until("the drop is confirmed", |world| {
        world.machines[node].shard_status(SHARD).is_some_and(|status| status.confirmed >= index)
    })
}
