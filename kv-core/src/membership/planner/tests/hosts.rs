//! Planner tests for hosts that run several members, and for how many peers each node shares shards with.

use std::assert_matches;

use proptest::prelude::*;

use super::*;
use crate::{
    membership::bootstrap::{Placement, tests::zoned},
    model::{command::NoChangeReason, level::Level},
};

impl Cluster {
    fn add_members(&mut self, host: NodeId, count: usize) {
        (0..count).for_each(|_| assert_matches!(self.ask_to_join("", 1, Some(host)), ClusterOutcome::Joined(_)));
    }

    /// Creates a fully rebalanced cluster with 48 shards on three hosts, each running `members` nodes.
    fn of_three_hosts(members: usize) -> Self {
        let mut cluster = Self::new(3, 48, 3);
        (1..=3).for_each(|host| cluster.add_members(NodeId(host), members - 1));
        cluster.settle();
        cluster
    }

    /// For each node, counts the peers with which it shares a data shard, and returns the highest count.
    fn partners(&self) -> usize {
        let map = self.map();
        let of =
            |node| map.shards[1..].iter().filter(move |row| row.replica_on(node).is_some()).flat_map(ShardRow::nodes);
        map.nodes.iter().map(|node| BTreeSet::from_iter(of(node.node)).len()).max().unwrap() - 1
    }

    /// Returns the distinct per-node replica counts in the cluster.
    fn held(&self) -> BTreeSet<usize> {
        self.map().nodes.iter().map(|node| self.replicas(node.node)).collect()
    }
}

#[test]
fn bootstrap_makes_disjoint_triples() {
    let plain = |nodes| BootstrapRecord { placement: Placement::ByZones, ..record(nodes, 48, 3) };
    for (record, partners) in
        [(plain(12), 2), (plain(7), 3), (zoned("abccbaaabbcc", 48, 3), 2), (zoned("aaaabbbbc", 48, 3), 8)]
    {
        let mut cluster = Cluster::bootstrapped(&record);
        cluster.settle();
        assert_eq!((cluster.partners(), cluster.moved), (partners, 0), "{record:?}");
    }
    assert_eq!(Cluster::bootstrapped(&plain(12)).held(), [12].into());
    let uneven = Cluster::bootstrapped(&zoned("aaccabb", 6, 3));
    assert_eq!([1, 2, 5].map(|node| uneven.replicas(NodeId(node))), [2; 3], "balance comes before groups");
}

#[test]
fn the_members_of_three_hosts_form_triples_regardless_of_join_order() {
    let added_together = Cluster::of_three_hosts(4);
    let mut added_gradually = Cluster::of_three_hosts(1);
    for host in 1..=3 {
        added_gradually.add_members(NodeId(host), 3);
        added_gradually.settle();
    }
    for cluster in [added_together, added_gradually] {
        assert_eq!((cluster.partners(), cluster.held(), cluster.moved), (2, [12].into(), 3 * 36));
        assert!((1..=12).all(|node| cluster.preferred(NodeId(node)) == 4));
        assert_eq!(cluster.map().shards[0].replicas.len(), 3, "the meta shard counts hosts");
    }
}

#[test]
fn triples_survive_the_splits_that_new_members_cause() {
    let mut cluster = Cluster::new(3, 24, 3);
    for row in &cluster.map().shards[1..=6] {
        cluster.plan(&ClusterCommand::Split { shard: row.shard, epoch: row.epoch });
        cluster.settle();
    }
    cluster.planner_input.shards_min = 48;
    cluster.planner_input.shards_max = 48;
    (1..=3).for_each(|host| cluster.add_members(NodeId(host), 3));
    cluster.settle();
    assert_eq!((cluster.partners(), cluster.held()), (2, [12].into()));
}

#[test]
fn members_get_equal_shares_of_splits_that_had_to_wait() {
    let held = [true, false].map(|awaits_acceptance| {
        let mut map = record(3, 12, 3).layout();
        map.members.awaits_acceptance = awaits_acceptance;
        let mut cluster = Cluster { meta: TestCluster::new(&map), ..Cluster::new(3, 12, 3) };
        cluster.planner_input.shards_min = 96;
        cluster.planner_input.shards_max = 96;
        if !awaits_acceptance {
            cluster.set_member_state(3, Standing::Draining);
        }

        (1..=3).for_each(|host| cluster.add_members(NodeId(host), 7));
        cluster.settle();
        assert_eq!(cluster.map().shards.len(), 1 + 12);

        if awaits_acceptance {
            cluster.plan(&ClusterCommand::Accept)
        } else {
            cluster.set_member_state(3, Standing::Active)
        }
        cluster.settle();
        cluster.held()
    });
    assert_eq!(held, [[12].into(), [12].into()]);
}

#[test]
fn a_single_host_spreads_its_only_copies() {
    for replication in [1, 3] {
        let mut cluster = Cluster::new(1, 12, replication);
        cluster.add_members(NodeId(1), 2);
        cluster.settle();
        assert_eq!(cluster.held(), [4].into());
    }
}

#[test]
fn a_host_joins_drains_and_leaves_as_one() {
    let mut cluster = Cluster { moved: 0, ..Cluster::of_three_hosts(4) };
    let host = cluster.join(1);
    cluster.add_members(host, 3);
    cluster.settle();
    assert_eq!((cluster.partners(), cluster.held(), cluster.moved), (3, [9].into(), 36));
    cluster.set_member_state(2, Standing::Draining);
    cluster.add_members(NodeId(2), 1);
    cluster.settle();
    assert_eq!((cluster.partners(), cluster.held()), (2, [0, 12].into()));
    cluster.set_member_state(2, Standing::Leaving);
    let early = ClusterCommand::SetMemberState { node: NodeId(2), member_state: Standing::Removed };
    assert_eq!(cluster.meta.apply(&early), ClusterOutcome::NotChanged(NoChangeReason::HoldsReplicas(NodeId(2))));
    cluster.settle();
    assert_eq!((cluster.map().nodes.len(), cluster.map().members.hosts.0.len()), (12, 9));
    assert_eq!(
        cluster.ask_to_join("", 1, Some(NodeId(2))),
        ClusterOutcome::NotChanged(NoChangeReason::NoNode(NodeId(2)))
    );
}

#[test]
fn an_additional_member_leaves_without_its_host() {
    let mut cluster = Cluster::of_three_hosts(4);
    cluster.set_member_state(6, Standing::Leaving);
    cluster.set_member_state(1, Standing::Draining);
    cluster.set_member_state(1, Standing::Active);
    cluster.settle();
    assert_eq!((cluster.map().nodes.len(), cluster.held()), (11, [12, 16].into()));
    cluster.set_member_state(9, Standing::Draining);
    cluster.settle();
    assert_eq!((cluster.map().nodes.len(), cluster.held()), (11, [0, 12, 16].into()));
}

#[test]
fn two_voters_on_a_host_and_extra_members_below_the_level_are_rejected() {
    let mut cluster = Cluster::of_three_hosts(2);
    let row = cluster.map().shards[1].clone();
    let plan = ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes: [1, 2, 4].map(NodeId).into() };
    assert_eq!(cluster.meta.apply(&plan), ClusterOutcome::NotChanged(NoChangeReason::InvalidPlan));
    cluster.meta.level = Level::MEMBERS;
    assert_eq!(cluster.ask_to_join("", 1, Some(NodeId(1))), ClusterOutcome::NotChanged(NoChangeReason::Level));
}

#[test]
fn the_limit_of_members_rises_with_the_level() {
    let mut cluster = Cluster::new(1, 1, 1);
    for (level, members) in [(Level::MEMBERS, 100), (Level::LARGE_CLUSTERS, 1_024)] {
        cluster.meta.level = level;
        while cluster.ask_to_join("", 1, None) != ClusterOutcome::NotChanged(NoChangeReason::TooManyNodes) {}
        assert_eq!(cluster.map().nodes.len(), members);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Checks that every shard ends up in three zones after any sequence of node joins, drains and removals. This also
    /// checks that the planner never puts two voters on one host, because the meta shard would reject that plan and the
    /// test cluster would panic.
    #[test]
    #[ignore = "slow"]
    fn any_changes_of_hosts_end_with_each_shard_in_three_zones(
        changes in prop::collection::vec((0_usize..4, any::<prop::sample::Index>(), any::<bool>()), 1..12),
    ) {
        let mut cluster = Cluster::bootstrapped(&zoned("abc", 24, 3));
        for (kind, index, settles) in changes {
            let map = cluster.map();
            let node = index.get(&map.nodes).node;
            match kind {
                0 => _ = cluster.join_in(["a", "b", "c"][index.index(3)], 1),
                2 if node.0 > 3 => cluster.set_member_state(node.0, Standing::Draining),
                3 if node.0 > 3 => cluster.set_member_state(node.0, Standing::Leaving),
                _ => cluster.add_members(map.members.hosts.of(node), 2),
            }
            // Without settling, the next change runs into plans that are still in progress.
            if settles { cluster.settle() } else { cluster.commands().iter().for_each(|command| cluster.plan(command)) }
        }

        cluster.settle();
        let map = cluster.map();
        for nodes in map.shards.iter().map(ShardRow::nodes) {
            let zones = BTreeSet::from_iter(nodes.iter().map(|node| &map.node(map.members.hosts.of(*node)).unwrap().zone));
            prop_assert_eq!(zones.len(), 3, "{:?}", map);
            prop_assert!(nodes.iter().all(|node| map.members.standing(*node) == Standing::Active), "{:?}", map);
        }
    }
}
