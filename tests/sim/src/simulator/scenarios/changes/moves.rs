//! Scenarios of moves. At the beginning `a` leads the shard, `b` and `c` follow, and `d`, `e` and `f` have no replica of it.

use kv_core::{
    configuration::{Configuration, ConfigurationChange, ConfigurationStep},
    log::record::Record,
    shard_map::Standing,
    types::{META_SHARD, NodeId},
};

use super::stage::{SECOND, SHARD, ScenarioDriver, StepResult, holds, writes, writes_entry};
use crate::simulator::world::{World, cluster::disturbances::MessageFilter};

/// Whether a node's log is about to write such a change of the shard's configuration.
pub(super) fn writes_step(world: &World, node: usize, is_such: fn(&ConfigurationStep) -> bool) -> bool {
    writes_entry(world, node, |entry| {
        ConfigurationChange::decode(entry.context.clone()).is_ok_and(|change| is_such(&change.step))
    })
}

/// After each step that is committed the leader is cut off from its group, so that its next proposal is lost. It still
/// reaches the meta shard.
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

/// One of two new replicas never comes. The old voters have to stay, and bear a failure; the learner counts for nothing.
pub(super) fn unresponsive_successor(stage: &mut ScenarioDriver) -> StepResult {
    let [a, _, _, d, e, _] = stage.nodes(SHARD);
    stage.lose(e);
    stage.request_move(SHARD, &[a, d, e])?;
    stage.run_for(4 * SECOND);
    stage.lose(a);
    Ok(())
}

/// With a vote for a fourth replica that never came, the shard would bear no failure.
pub(super) fn unresponsive_addition(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, ..] = stage.nodes(SHARD);
    stage.lose(d);
    stage.request_move(SHARD, &[a, b, c, d])?;
    stage.within(3 * SECOND, |world| world.observer.groups.newest(SHARD).is_some_and(Configuration::is_joint));
    stage.lose(b);
    Ok(())
}

/// The operation has to wait, since the voters that it leaves have no majority.
pub(super) fn unresponsive_survivor(stage: &mut ScenarioDriver) -> StepResult {
    let [a, _, c, ..] = stage.nodes(SHARD);
    stage.lose(c);
    stage.run_for(2 * SECOND);
    stage.request_move(SHARD, &[a, c])
}

/// A silent voter is replaced, and then the leader. The second learner is newer than the checkpoint that there is.
pub(super) fn unresponsive_voter(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, _] = stage.nodes(SHARD);
    stage.lose(c);
    stage.move_to(SHARD, &[a, b, d])?;
    stage.move_to(SHARD, &[e, b, d])
}

/// The leader is replaced while slow logs keep some writes uncommitted at each step.
pub(super) fn leader_replaced(stage: &mut ScenarioDriver) -> StepResult {
    let [_, b, c, d, ..] = stage.nodes(SHARD);
    stage.world.machines.iter_mut().for_each(|machine| machine.slow_factor = 20);
    stage.move_to(SHARD, &[d, b, c])
}

/// Three voters become five without `c`, while the acknowledgements of `b` are late. Then both are cut off: a majority of
/// the old voters, which must not elect a leader.
pub(super) fn old_quorum_isolated(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, _] = stage.nodes(SHARD);
    stage.isolate(&[c], MessageFilter::Shard(SHARD));
    stage.request_move(SHARD, &[a, b, c, d, e])?;
    stage.until("the votes are proposed", |world| {
        writes_step(world, b, |step| matches!(step, ConfigurationStep::Vote { .. }))
    })?;
    stage.world.network.hold(b, a, stage.world.now + SECOND / 4);
    stage.run_for(SECOND / 5);
    // `b` does not hear at once what its acknowledgements have committed.
    stage.world.network.hold(a, b, stage.world.now + SECOND / 8);
    stage.until_voters_changed()?;
    stage.unmute();
    stage.isolate(&[b, c], MessageFilter::Shard(SHARD));
    stage.run_for(3 * SECOND);
    Ok(())
}

/// The same, and then `b` restarts and is slow to load its state. Only its log tells it of the new voters.
pub(super) fn old_quorum_restarts(stage: &mut ScenarioDriver) -> StepResult {
    let [_, b, ..] = stage.nodes(SHARD);
    old_quorum_isolated(stage)?;
    stage.slow_checkpoints(Some(4 * SECOND));
    stage.restart(b);
    stage.run_for(4 * SECOND);
    Ok(())
}

/// Three voters become five without `b`. It gets all entries at once, in several blocks, and crashes before the last
/// one, which has the commit index. Then it is cut off with `c`, whose log is shorter.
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
    // `c` comes just in time for its vote: a campaign of its own would tell `b` the commit index.
    stage.run_for(SECOND / 2);
    stage.world.schedule_start(c, 0);
    stage.run_for(3 * SECOND);
    Ok(())
}

/// The leader is lost when only `c` has heard that it votes no more. The others still need it for an election.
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

/// A move is given up, and then a replica leads whose map still has it.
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

/// `c` has missed the move away from `b`, and asks it for its vote, before and after a restart of `b`.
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

/// Nobody tells a removed replica of the meta shard anything, so its node has to ask for the map.
pub(super) fn removed_without_notification(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, f] = stage.nodes(META_SHARD);
    stage.isolate(&[e], MessageFilter::All);
    stage.move_to(META_SHARD, &[a, b, c, d, f])
}

/// Two nodes with slow logs crash: one before the first term of its new replica is synced, the other before the tombstone
/// of its old one is.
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

/// Each install takes longer than the leader keeps its log for followers that lag.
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

/// Two of six nodes are silent for twenty of the cluster's minutes. Only when one is back may the other be replaced.
pub(super) fn many_unresponsive(stage: &mut ScenarioDriver) -> StepResult {
    let [_, b, c, ..] = stage.nodes(META_SHARD);
    stage.crash(b);
    stage.crash(c);
    // No hold holds the meta shard.
    let moves =
        |world: &World| world.membership.map.members.standings.values().any(|standing| *standing == Standing::Dead);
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

/// The state of `b` is altered while `c` is cut off, and then `c` is to go. Only `c` can tell whose state is right. It
/// reaches the leader first, and `b` a while later.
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

/// Two of five voters are lost, and the state of `b` is altered. The other two are no majority before the group has shrunk.
pub(super) fn dispute_among_five(stage: &mut ScenarioDriver) -> StepResult {
    let [a, b, c, d, e, _] = stage.nodes(SHARD);
    stage.move_to(SHARD, &[a, b, c, d, e])?;
    stage.isolate(&[d, e], MessageFilter::Shard(SHARD));
    dispute(stage, a, b)?;
    stage.request_move(SHARD, &[a, b, c])?;
    stage.until_group("the group has shrunk", |group| group.nodes.len() == 3)
}

/// Alters the state of `b`, and waits until `a` is in dispute with it.
fn dispute(stage: &mut ScenarioDriver, a: usize, b: usize) -> StepResult {
    let is_disputed = |world: &World| world.machines[a].shard_status(SHARD).is_some_and(|status| status.disputed);
    let mut random = stage.world.plan.stream("altered record");
    // A write may put the record right before the next mark.
    let differs = (0..10).any(|_| {
        stage.world.atlas().admits_wrong_state(b, SHARD)
            && stage.world.alter(b, SHARD, random.u64(..))
            && stage.within(3 * SECOND, is_disputed)
    });
    differs.then_some(()).ok_or("the states are disputed")
}
