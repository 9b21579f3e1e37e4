//! Tests of membership changes in simulated clusters, with no other faults.

use kv_core::{command::ClusterCommand, level::Level, message::PeerMessage};

use crate::simulator::{
    plan::{Members, Options, Plan},
    report::{Counts, trace::Trace},
    run,
    world::World,
};

fn plan(members: Members) -> Plan {
    plan_of(1, members)
}

fn plan_of(seed: u64, members: Members) -> Plan {
    let mut plan = Plan::draw(seed, Options { light: true, sim_secs: Some(40) });
    plan.settings.raise_ticks = 20;
    Plan { members, ..plan }
}

fn counts(members: Members) -> Counts {
    counts_of(1, members)
}

fn counts_of(seed: u64, members: Members) -> Counts {
    let (report, _) = run(plan_of(seed, members), Trace::new(None));
    assert!(report.failure.is_none(), "{report}\n{:?}", report.failure);
    report.counts
}

#[test]
#[ignore = "slow"]
fn machines_join_and_replicas_move_among_all() {
    let counts = counts(Members { joins: 2, moves: 30.0, ..Members::default() });
    assert_eq!(counts.joined, 2);
    assert!(counts.moves > 5, "{counts:?}");
    assert!(counts.replicas_created > 5, "{counts:?}");
    assert!(counts.replicas_removed > 3, "{counts:?}");
}

#[test]
#[ignore = "slow"]
fn nodes_are_drained_removed_and_reactivated() {
    let members = Members { joins: 3, stands: 30.0, ..Members::default() };
    let counts: Vec<_> = (1..=4).map(|seed| counts_of(seed, members.clone())).collect();
    for (name, count) in [
        ("drained", counts.iter().map(|counts| counts.drained).sum::<u64>()),
        ("leaving", counts.iter().map(|counts| counts.leaving).sum()),
        ("removed", counts.iter().map(|counts| counts.removed).sum()),
    ] {
        assert!(count > 0, "{name}: {counts:?}");
    }
}

#[test]
fn no_node_is_downgraded_in_a_plan_without_older_builds() {
    let plan = plan(Members { older: 0, upgrades: 600.0, back_percent: 100, ..Members::default() });
    let mut world = World::new(plan, Trace::new(None));
    world.run_until(2_000_000);
    assert_eq!(world.counts.downgraded, 0);
}

#[test]
fn nodes_are_upgraded_one_by_one_and_some_are_downgraded() {
    let counts = counts(Members { older: 3, upgrades: 40.0, back_percent: 40, ..Members::default() });
    assert!(counts.upgraded >= 3, "{counts:?}");
    assert!(counts.downgraded > 0, "{counts:?}");
}

#[test]
fn a_node_downgraded_too_late_is_rejected_by_its_data_directory() {
    let mut world = World::new(plan(Members::default()), Trace::new(None));
    world.run_until(10_000_000);
    assert_eq!(world.membership.map.members.level, Level::NEWEST);
    world.stop(0, false, "goes back");
    world.machines[0].build = Level::SERVED_MIN;
    world.schedule_start(0, 0);
    world.run_until(20_000_000);
    assert_eq!((world.counts.builds_refused, world.machines[0].build), (1, Level::NEWEST));
    let (report, _) = world.end();
    assert!(report.failure.is_none(), "{:?}", report.failure);
}

#[test]
fn a_message_that_an_older_build_cannot_read_is_detected() {
    let plan = plan(Members { older: 1, ..Members::default() });
    let mut world = World::new(plan, Trace::new(None));
    world.run_until(5_000_000);
    assert_eq!((world.failure.take(), world.membership.map.members.level), (None, Level::SERVED_MIN));
    let raise = ClusterCommand::RaiseLevel { level: Level::NEWEST, map: world.membership.map.clone() };
    let message = PeerMessage::ClusterTell(Box::new(raise));
    world.check_readable(0, 1, &message);
    assert_eq!(world.failure, None, "node 2 has the newest build");
    world.check_readable(1, 0, &message);
    assert!(world.failure.is_some());
}

/// Simulates a cluster that may split shards automatically, and returns its final number of data shards. The cluster
/// starts with four shards on three nodes.
fn shards_after(joins: u64, split_bytes: u64) -> usize {
    let mut plan = plan(Members { joins, own_splits: 20, ..Members::default() });
    plan.settings.split_bytes = split_bytes;
    plan.settings.checkpoint_ticks = 40;
    plan.settings.silence_ticks = 40;
    let mut world = World::new(plan, Trace::new(None));
    world.run_until(90_000_000);
    let shards = world.membership.map.shards.len() - 1;
    assert_eq!(world.end().0.failure, None);
    shards
}

#[test]
#[ignore = "slow"]
fn a_cluster_splits_for_new_nodes_and_for_size_and_for_nothing_else() {
    assert_eq!(shards_after(0, 1 << 30), 4);
    assert_eq!(shards_after(1, 1 << 30), 16);
    assert!(shards_after(0, 100) > 4);
}

#[test]
#[ignore = "slow"]
fn a_cluster_upgraded_from_the_last_release_does_not_wait_for_acceptance() {
    // Only an upgrade from the first level waits, and no simulated build is that old. The tests of kv-core cover it.
    for older in [0, 3] {
        let mut world = World::new(plan(Members { older, ..Members::default() }), Trace::new(None));
        world.run_until(5_000_000);
        // The quiet phase upgrades all nodes and stops the operator.
        world.begin_quiet_phase();
        world.run_until(60_000_000);
        let members = &world.membership.map.members;
        assert_eq!((members.level, members.awaits_acceptance), (Level::NEWEST, false));
    }
}

#[test]
#[ignore = "slow"]
fn changes_of_users_reach_nodes_that_join() {
    let mut world = World::new(plan(Members { joins: 3, users: 60.0, ..Members::default() }), Trace::new(None));
    world.run_until(40_000_000);
    for machine in &world.machines {
        assert!(machine.stored_users(&world.plan).unwrap().is_some_and(|users| users.version() > 5));
    }
    assert_eq!(world.end().0.failure, None);
}
