//! Scenarios of splits. At the beginning `a` leads the shard, `b` and `c` follow, and `d`, `e` and `f` have no replica of it.

use kv_core::{
    command::{Command, decode_batch},
    log::record::{LogEntry, Record},
    shard_map::Split,
};

use super::stage::{CHILD, SECOND, SHARD, ScenarioDriver, StepResult, holds, writes, writes_entry};
use crate::simulator::world::cluster::disturbances::MessageFilter;

/// Requests the split, and waits until a node is about to write its entry.
fn propose(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    let is_split = |entry: &LogEntry| {
        decode_batch(&entry.data)
            .is_ok_and(|commands| commands.iter().any(|command| matches!(command, Command::Split(_))))
    };
    stage.request_split()?;
    stage.until("the split is proposed", |world| writes_entry(world, node, is_split))
}

/// The followers' disks stall under the entry of the split. Writes queue behind it, and the leader proposes it again.
pub(super) fn uncommitted(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, ..] = stage.nodes(SHARD);
    propose(stage, a)?;
    for node in [b, c] {
        stage.world.machines[node].stalled_until = stage.world.now + SECOND;
    }
    stage.until_split()
}

/// All replicas crash when the arc is cut and no disk has the new shard yet.
pub(super) fn all_crash(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, ..] = stage.nodes(SHARD);
    propose(stage, a)?;
    stage.slow_checkpoints(Some(4 * SECOND));
    stage.run_for(3 * SECOND);
    for node in [a, b, c] {
        stage.restart(node);
    }
    // They elect a leader, and so know all that is committed, before their states are loaded.
    stage.run_for(3 * SECOND);
    Ok(())
}

/// The new shard elects its leader while one node still copies its files.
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

/// A node crashes between the new replica's files and its creation in the log. It comes back after the split, makes an
/// empty replica, and crashes again before that is filled.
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

/// The split is requested while a learner has no state. It has to wait, since the shard is about to leave its nodes.
pub(super) fn during_a_move(stage: &mut ScenarioDriver) -> StepResult {
    let [.., d, e, f] = stage.nodes(SHARD);
    stage.request_move(SHARD, &[d, e, f])?;
    stage.until_group("the last learner is added", |group| group.learners.len() == 3)?;
    stage.request_split()
}

/// The leader's sum is lost with it. After the next leader's drop, all load files that still have the child's records.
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

/// A node is down from before the first cut. It is busy with the first mark while it applies all that follows, so its
/// next checkpoint has writes to a half and the drop of that half.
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

/// A node is down until it is too late to copy the child. The child is being split by then, and loses another node, so
/// that split can't end without the late one.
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

/// The new replica is requested while checkpoint threads are slow, so it may get a base that has the child's records.
pub(super) fn move_after_drop(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, _, d, ..] = stage.nodes(SHARD);
    stage.request_split()?;
    until_drop_confirmed(stage, a)?;
    stage.move_to(SHARD, &[a, b, d])
}

/// Waits until a node's merge of the drop is due. Checkpoint threads are slow from then on.
fn until_drop_confirmed(stage: &mut ScenarioDriver, node: usize) -> StepResult {
    stage.until_dropped(1)?;
    let index = stage.world.observer.header(SHARD).map(|header| header.index);
    stage.slow_checkpoints(Some(SECOND / 20));
    stage.until("the drop is confirmed", |world| {
        world.machines[node].shard_status(SHARD).is_some_and(|status| status.confirmed >= index)
    })
}
