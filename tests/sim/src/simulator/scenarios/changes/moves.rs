//! Scenarios for replica moves. Initially `a` is the shard's leader, `b` and `c` are followers, and `d`, `e` and `f`
//! have no replica of the shard.

use kv_core::{
    configuration::{Configuration, ConfigurationChange, ConfigurationStep},
    log::record::Record,
    shard_map::Standing,
    types::{META_SHARD, NodeId},
};

use super::stage::{SECOND, SHARD, ScenarioDriver, StepResult, holds, writes, writes_entry};
use crate::simulator::world::{World, cluster::disturbances::MessageFilter};

/// Returns whether the node is about to write a Raft configuration change that matches `predicate` to its WAL.
pub(super) fn writes_step(world: &World, node: usize, predicate: fn(&ConfigurationStep) -> bool) -> bool {
    writes_entry(world, node, |entry| {
        ConfigurationChange::decode(entry.context.clone()).is_ok_and(|change| predicate(&change.step))
    })
}

/// After each committed configuration change of a replica move, isolates the leader from its Raft group, so that the
/// leader's next proposal is lost. The leader can still reach the meta shard.
pub(super) fn leaders_cut_off(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, _, d, ..] = stage.nodes(SHARD);
    stage.request_move(SHARD, &[a, b, d])?;
    let steps: [fn(&Configuration) -> bool; 3] =
        [|group| !group.learners.is_empty(), Configuration::is_joint, |group| !group.is_joint()];
    for is_committed in steps {
        stage.until_group("the next step is committed", is_committed)?;
        let [leader, ..] = stage.nodes(SHARD);
        stage.isolate(&[leader], MessageFilter::Shard(SHARD));
        let has_successor = |world: &World| world.leader_of(SHARD).is_some_and(|other| other != leader);
        let group = stage.world.observer.groups.newest(SHARD).cloned();
        stage.until("another replica leads", |world| {
            has_successor(world) || world.observer.groups.newest(SHARD) != group.as_ref()
        })?;
        stage.unmute();
    }
    Ok(())
}

/// Moves two replicas of a shard, but one of the new replicas never comes up. The old voters must remain and still
/// tolerate a failure, since a learner doesn't count towards the quorum.
pub(super) fn unresponsive_successor(stage: &mut ScenarioDriver) -> StepResult {
    let [a, _, _, d, e, _] = stage.nodes(SHARD);
    stage.lose(e);
    stage.request_move(SHARD, &[a, d, e])?;
    stage.run_for(4 * SECOND);
    stage.lose(a);
    Ok(())
}

/// A fourth replica is added but never comes up. It must not become a voter, or the shard could no longer tolerate a
/// failure.
pub(super) fn unresponsive_addition(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, ..] = stage.nodes(SHARD);
    stage.lose(d);
    stage.request_move(SHARD, &[a, b, c, d])?;
    stage.within(3 * SECOND, |world| world.observer.groups.newest(SHARD).is_some_and(Configuration::is_joint));
    stage.lose(b);
    Ok(())
}

/// Requests the removal of a live voter while another voter is down. The removal must wait, because the remaining
/// voters would have no quorum.
pub(super) fn unresponsive_survivor(stage: &mut ScenarioDriver) -> StepResult {
    let [a, _, c, ..] = stage.nodes(SHARD);
    stage.lose(c);
    stage.run_for(2 * SECOND);
    stage.request_move(SHARD, &[a, c])
}

/// Moves an unresponsive voter's replica to another node, and then does the same with the leader's replica. In the
/// second move, the new replica joins as a learner after the shard's latest checkpoint was taken.
pub(super) fn unresponsive_voter(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, _] = stage.nodes(SHARD);
    stage.lose(c);
    stage.move_to(SHARD, &[a, b, d])?;
    stage.move_to(SHARD, &[e, b, d])
}

/// Replaces the leader's replica while slow WALs keep some writes uncommitted at every step of the move.
pub(super) fn leader_replaced(stage: &mut ScenarioDriver) -> StepResult {
    let [_, b, c, d, ..] = stage.nodes(SHARD);
    stage.world.machines.iter_mut().for_each(|machine| machine.slow_factor = 20);
    stage.move_to(SHARD, &[d, b, c])
}

/// Checks that a quorum of an outdated Raft configuration can't elect a leader.
///
/// The group grows from three voters to five while one original follower is isolated and the other's acknowledgements
/// are delayed. These two followers, a quorum of the old configuration, are then partitioned from the rest.
pub(super) fn old_quorum_isolated(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, _] = stage.nodes(SHARD);
    stage.isolate(&[c], MessageFilter::Shard(SHARD));
    stage.request_move(SHARD, &[a, b, c, d, e])?;
    stage.until("the votes are proposed", |world| {
        writes_step(world, b, |step| matches!(step, ConfigurationStep::Vote { .. }))
    })?;
    stage.world.network.hold(b, a, stage.world.now + SECOND / 4);
    stage.run_for(SECOND / 5);
    // Delay the message from which `b` learns what its acknowledgements committed.
    stage.world.network.hold(a, b, stage.world.now + SECOND / 8);
    stage.until_voters_changed()?;
    stage.unmute();
    stage.isolate(&[b, c], MessageFilter::Shard(SHARD));
    stage.run_for(3 * SECOND);
    Ok(())
}

/// Runs `old_quorum_isolated`, then restarts follower `b` and makes it slow to load its state. That follower can then
/// only learn about the new voters from its Raft log.
pub(super) fn old_quorum_restarts(stage: &mut ScenarioDriver) -> StepResult {
    let [_, b, ..] = stage.nodes(SHARD);
    old_quorum_isolated(stage)?;
    stage.slow_checkpoints(Some(4 * SECOND));
    stage.restart(b);
    stage.run_for(4 * SECOND);
    Ok(())
}

/// Makes a follower lose the commit index of a configuration change that it has already logged.
///
/// The Raft group grows from three voters to five while the follower is down. It then receives all missed entries
/// together, and crashes before writing the last WAL block, which holds the commit index. Finally, it is partitioned
/// from the group along with another follower that has a shorter log.
pub(super) fn commit_index_lost(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, _] = stage.nodes(SHARD);
    stage.crash(b);
    stage.request_move(SHARD, &[a, b, c, d, e])?;
    stage.until_voters_changed()?;
    stage.crash(c);
    stage.run_for(3 * SECOND);
    stage.world.schedule_start(b, 0);
    stage.until("the changes have come", |world| writes_step(world, b, |step| *step == ConfigurationStep::Leave))?;
    stage.until("the commit index is next", |world| {
        writes(world, b, |record| matches!(record, Record::HardState { shard: SHARD, .. }))
    })?;
    stage.isolate(&[b, c], MessageFilter::Shard(SHARD));
    stage.restart(b);
    // Start `c` just in time to vote. If it campaigned itself, `b` would learn the commit index.
    stage.run_for(SECOND / 2);
    stage.world.schedule_start(c, 0);
    stage.run_for(3 * SECOND);
    Ok(())
}

/// Crashes the leader just after the group has left its joint configuration, when the only other replica that knows
/// this is the voter being removed. The remaining replicas still need the removed voter's vote to elect a leader.
pub(super) fn leader_lost_while_leaving(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, ..] = stage.nodes(SHARD);
    stage.request_move(SHARD, &[a, b, d])?;
    stage.until_voters_changed()?;
    stage.mute(&[a], &[b, d], MessageFilter::Shard(SHARD));
    let commit = |world: &World, node: usize| world.machines[node].shard_status(SHARD).map(|status| status.commit);
    stage.until("the old voter has heard it", |world| {
        commit(world, c).is_none_or(|own| Some(own) >= commit(world, a))
    })?;
    stage.lose(a);
    Ok(())
}

/// Cancels a replica move, then transfers leadership to a replica whose outdated shard map still lists the move as
/// pending.
pub(super) fn outdated_plan(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, ..] = stage.nodes(SHARD);
    stage.crash(d);
    stage.request_move(SHARD, &[a, b, d])?;
    stage.run_for(2 * SECOND);
    stage.isolate(&[b], MessageFilter::AllBut(SHARD));
    stage.move_to(SHARD, &[a, b, c])?;
    stage.world.ask_for_transfer(a, SHARD, NodeId(b as u64 + 1));
    stage.until("the replica with the old map leads", |world| world.leader_of(SHARD) == Some(b))
}

/// Isolates follower `c` during a move that removes follower `b`. `c` then requests a vote from the removed replica,
/// both before and after that replica's node restarts.
pub(super) fn removed_replica_asked(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, f] = stage.nodes(SHARD);
    stage.isolate(&[c], MessageFilter::All);
    stage.move_to(SHARD, &[a, d, e])?;
    stage.until("the replica is gone", |world| !holds(world, b, SHARD))?;
    stage.unmute();
    stage.isolate(&[c], MessageFilter::AllBut(SHARD));
    stage.mute(&[c], &[a, d, e, f], MessageFilter::All);
    stage.run_for(2 * SECOND);
    stage.restart(b);
    Ok(())
}

/// Removes a replica of the meta shard while its node is isolated. The node is never notified, so it has to request the
/// shard map itself.
pub(super) fn removed_without_notification(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, f] = stage.nodes(META_SHARD);
    stage.isolate(&[e], MessageFilter::All);
    stage.move_to(META_SHARD, &[a, b, c, d, f])
}

/// Crashes both nodes involved in a replica move, each while it has a slow WAL write in progress. The destination
/// crashes before it has synced its new replica's first term. The source crashes before it has synced the record of its
/// old replica's removal.
pub(super) fn crashes_at_both_ends(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, ..] = stage.nodes(SHARD);
    stage.world.machines[d].slow_factor = 300;
    stage.request_move(SHARD, &[a, b, d])?;
    stage.until("the first term is next", |world| {
        writes(world, d, |record| matches!(record, Record::HardState { shard: SHARD, .. }))
    })?;
    stage.restart(d);
    stage.world.machines[d].slow_factor = 1;
    stage.world.machines[c].slow_factor = 1_000;
    stage.until("the tombstone is next", |world| {
        writes(world, c, |record| matches!(record, Record::Tombstone { .. }))
    })?;
    stage.run_for(SECOND / 4);
    stage.restart(c);
    Ok(())
}

/// Moves a replica to a node that installs Raft snapshots very slowly. Each installation takes longer than the leader
/// retains its log for lagging followers.
pub(super) fn slow_installs(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, _, d, ..] = stage.nodes(SHARD);
    stage.request_move(SHARD, &[a, b, d])?;
    let installs = |world: &World| writes(world, d, |record| matches!(record, Record::Install { shard: SHARD, .. }));
    stage.finish_moves(|stage| {
        if stage.within(SECOND, installs) {
            stage.world.machines[d].stalled_until = stage.world.now + 2 * SECOND;
            stage.within(3 * SECOND, |world| !installs(world));
        }
    });
    Ok(())
}

/// Keeps two of six nodes unresponsive for twenty failure detection intervals. Neither node may be declared dead while
/// both are down. Once one returns, the other must be declared dead.
pub(super) fn many_unresponsive(stage: &mut ScenarioDriver) -> StepResult {
    let [_, b, c, ..] = stage.nodes(META_SHARD);
    stage.crash(b);
    stage.crash(c);
    // Check member states instead of replica moves, because the meta shard drops a long-unreachable node without
    // waiting for it to be declared dead.
    let moves = |world: &World| {
        world.membership.map.members.standings.values().any(|member_state| *member_state == Standing::Dead)
    };
    if stage.within(20 * SECOND, moves) {
        let what = format!(
            "with two of six nodes silent the standings are {:?}",
            stage.world.membership.map.members.standings
        );
        stage.world.fail("nothing moves by itself while many nodes are silent", what);
    }
    stage.world.schedule_start(b, 0);
    stage.until("the other node is replaced", moves)
}

/// Requests the removal of the only replica that can resolve a disagreement between the other two.
///
/// One follower is isolated while the other's state is corrupted, so that the leader and the corrupted follower have
/// different digests and neither has a quorum. After its removal is requested, the isolated follower reconnects to the
/// leader first, and to the corrupted follower a while later.
pub(super) fn tiebreaker_removed(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, ..] = stage.nodes(SHARD);
    stage.isolate(&[c], MessageFilter::Shard(SHARD));
    dispute(stage, a, b)?;
    stage.request_move(SHARD, &[a, b])?;
    stage.run_for(2 * SECOND);
    stage.unmute();
    stage.mute(&[b], &[c], MessageFilter::Shard(SHARD));
    stage.run_for(4 * SECOND);
    Ok(())
}

/// Isolates two of five voters and corrupts the state of a third. The two remaining correct replicas are not a quorum,
/// so they can't outvote the corrupted one until the Raft group shrinks to three.
pub(super) fn dispute_among_five(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, _] = stage.nodes(SHARD);
    stage.move_to(SHARD, &[a, b, c, d, e])?;
    stage.isolate(&[d, e], MessageFilter::Shard(SHARD));
    dispute(stage, a, b)?;
    stage.request_move(SHARD, &[a, b, c])?;
    stage.until_group("the group has shrunk", |group| group.nodes.len() == 3)
}

/// Corrupts the replica state on node `b`, and waits until node `a` reports that the replicas' state digests differ and
/// no quorum agrees on one.
fn dispute(stage: &mut ScenarioDriver, a: usize, b: usize) -> StepResult {
    let is_disputed = |world: &World| world.machines[a].shard_status(SHARD).is_some_and(|status| status.disputed);
    let mut random = stage.world.plan.stream("altered record");
    // Retry, because a write may overwrite the corrupted record before the next checkpoint mark.
    let differs = (0..10).any(|_| {
        stage.world.atlas().admits_wrong_state(b, SHARD)
            && stage.world.alter(b, SHARD, random.u64(..))
            && stage.within(3 * SECOND, is_disputed)
    });
    differs.ok_or("the states are disputed")
}
