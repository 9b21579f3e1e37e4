//! Tests of the status messages and forecasts for layouts that rarely occur in real clusters.

use kv_core::types::{Epoch, NodeId, ShardId};
use kv_proto::v1;

use super::{
    members::{
        forecast::Forecast,
        progress::{Goal, ProgressTracker},
    },
    status::{
        diagnosis::RaftGroupStatus,
        layout::{Layout, Node, Plan, Replica, Shard, Standing},
        reason::Reason,
    },
};

fn node(id: u64, zone: &str, replicas: usize) -> Node {
    Node {
        node: NodeId(id),
        host: NodeId(id),
        client_address: String::new(),
        peer_address: String::new(),
        zone: zone.to_owned(),
        weight: 1,
        standing: Standing::Active,
        replicas,
        leads: 0,
        asked_at: String::new(),
        report: Err("no answer".to_owned()),
        is_address_taken: false,
        commit: None,
        is_heard: Some(true),
        is_unreachable: false,
        unready_reason: None,
        is_slow: false,
        is_stalled: false,
        lacks_files: false,
        data_bytes: None,
        room_bytes: None,
    }
}

fn replicas(nodes: &[u64]) -> Vec<Replica> {
    nodes.iter().map(|node| Replica { id: 10 * node, node: NodeId(*node) }).collect()
}

fn shard(id: u64, nodes: &[u64]) -> Shard {
    Shard {
        shard: ShardId(id),
        arc: None,
        data_bytes: Some(100),
        epoch: Epoch(1),
        leader: Some(NodeId(nodes[0])),
        replicas: replicas(nodes),
        plan: None,
        splits_into: None,
        is_stopped: false,
        copying: Vec::new(),
        reason: None,
    }
}

fn layout(nodes: Vec<Node>, shards: Vec<Shard>) -> Layout {
    Layout { level: 2, nodes, shards, ..Layout::default() }
}

#[test]
fn a_new_replica_goes_to_another_zone_and_the_least_loaded_node() {
    let mut nodes = vec![node(1, "a", 2), node(2, "b", 2), node(3, "a", 0), node(4, "b", 1), node(5, "c", 4)];
    let shards = vec![shard(1, &[1, 2]), shard(2, &[2, 1])];
    let gains = |layout: &Layout| {
        let forecast = Forecast::new(layout, &[NodeId(2)]).unwrap();
        forecast.gains.iter().map(|gain| (gain.node.0, gain.added)).collect::<Vec<_>>()
    };
    assert_eq!(gains(&layout(nodes.clone(), shards.clone())), [(4, 2)], "the only other zone with less load");
    nodes[3].standing = Standing::Draining;
    nodes[4].is_heard = Some(false);
    assert_eq!(gains(&layout(nodes, shards)), [(3, 2)], "one zone is better than no replica");
}

#[test]
fn the_last_replica_is_never_removed_and_a_single_copy_is_reported() {
    let one_left = layout(vec![node(1, "", 1), node(2, "", 1)], vec![shard(7, &[1, 2])]);
    let forecast = Forecast::new(&one_left, &[NodeId(2)]).unwrap();
    assert!(forecast.weakened().next().is_some());
    let report = forecast.to_string();
    assert!(
        report.ends_with(
            "shard 7 keeps 1 of 2 replicas, because no other node can take one, and then has the data on one disk only"
        ),
        "{report}"
    );
    assert!(Forecast::new(&one_left, &[NodeId(1), NodeId(2)]).is_err());
    let five = layout((1..=4).map(|id| node(id, "", 1)).collect(), vec![shard(7, &[1, 2, 3, 4])]);
    let forecast = Forecast::new(&five, &[NodeId(4)]).unwrap();
    assert_eq!((forecast.losses.len(), forecast.weakened().count()), (1, 0), "three survive as many failures as four");
}

#[test]
fn a_shard_says_what_it_waits_for() {
    let follower = |id: u64, matched, active, snapshot| v1::FollowerStatus {
        replica: 10 * id,
        node: id,
        matched,
        active,
        snapshot,
        ..Default::default()
    };
    let reason = |shard: &Shard, followers: Vec<v1::FollowerStatus>, nodes: Vec<Node>| {
        let leading = v1::ShardStatus { replica: 10, commit: 10_000, followers, ..Default::default() };
        let group = RaftGroupStatus { leader: shard.leader, leader_status: shard.leader.is_some().then_some(&leading) };
        group.reason(shard, &layout(nodes, vec![shard.clone()])).map(|reason| reason.to_string())
    };
    let nodes = || (1..=3).map(|id| node(id, "", 1)).collect::<Vec<_>>();
    let mut moving = shard(7, &[1, 2]);
    assert_eq!(reason(&moving, Vec::new(), nodes()), None);
    let mut draining = nodes();
    draining[1].standing = Standing::Draining;
    assert_eq!(reason(&moving, Vec::new(), draining.clone()).unwrap(), "waits: queued behind other changes");
    draining[2].room_bytes = Some(99);
    assert_eq!(reason(&moving, Vec::new(), draining.clone()).unwrap(), "waits: too little free disk space on node 3");
    draining.pop();
    assert_eq!(reason(&moving, Vec::new(), draining).unwrap(), "waits: no other node can take a replica; add a node");

    moving.plan = Some(Plan { replicas: replicas(&[1, 3]), others: replicas(&[2]) });
    let old = follower(2, 10_000, true, false);
    let files = v1::FollowerStatus {
        snapshot_bytes: 1_200 << 20,
        snapshot_sent_bytes: 750 << 20,
        ..follower(3, 0, true, true)
    };
    for (new, expected) in [
        (None, "a replica is being created on node 3"),
        (Some(follower(3, 0, false, false)), "waits: node 3 is down"),
        (Some(follower(3, 0, true, true)), "a snapshot is being sent to node 3"),
        (Some(files), "62 % of 1.2 GiB sent to node 3"),
        (Some(follower(3, 6_250, true, false)), "62 % sent to node 3"),
        (Some(follower(3, 9_990, true, false)), "node 3 has caught up, and gets its vote"),
    ] {
        assert_eq!(reason(&moving, [old].into_iter().chain(new).collect(), nodes()).unwrap(), expected);
    }
    let moved = Shard { replicas: replicas(&[1, 3]), ..moving.clone() };
    let new = follower(3, 10_000, true, false);
    assert_eq!(reason(&moved, vec![old, new], nodes()).unwrap(), "the replica on node 2 is being removed");
    moving.leader = None;
    let expected = "waits: there is no leader, and nodes 1 and 2 are down";
    assert_eq!(reason(&moving, Vec::new(), nodes()).unwrap(), expected);
}

#[test]
fn a_shard_map_that_predates_the_operation_does_not_supersede_it() {
    let node = NodeId(2);
    let mut seen = layout((1..=2).map(|id| super::tests::node(id, "", 0)).collect(), Vec::new());
    let mut following = ProgressTracker::new(Goal::Drained(node));
    assert!(!following.check(&seen).unwrap().is_done(), "the operation is not in the map yet");
    seen.nodes[1].standing = Standing::Draining;
    assert!(following.check(&seen).unwrap().is_done());
    seen.nodes[1].standing = Standing::Active;
    assert!(following.check(&seen).is_err());

    seen.nodes[1].standing = Standing::Leaving;
    let mut following = ProgressTracker::new(Goal::Removed(vec![node]));
    let progress = following.check(&seen).unwrap();
    assert!(!progress.is_done(), "{progress}");
    assert_eq!(progress.steps[0].reason, Reason::Leaving { nodes: vec![node] }, "{progress}");
    seen.nodes.pop();
    assert!(following.check(&seen).unwrap().is_done());
}

#[test]
fn an_abandoned_split_is_not_reported_as_done() {
    let mut seen =
        layout(Vec::new(), vec![Shard { arc: Some(0..=99), splits_into: Some(ShardId(8)), ..shard(7, &[1]) }]);
    let mut following = ProgressTracker::new(Goal::Split(ShardId(7), None, Some(0..=99)));
    assert!(!following.check(&seen).unwrap().is_done());
    seen.shards[0].splits_into = None;
    seen.shards[0].epoch = Epoch(2);
    assert!(following.check(&seen).is_err());
    seen.shards[0].arc = Some(0..=49);
    assert!(following.check(&seen).unwrap().is_done());
}

#[test]
fn an_unresponsive_node_shows_its_downtime_and_what_blocks_its_repair() {
    let silent = vec![v1::SilentNode { node: 2, minutes: 12 }];
    let report = v1::Outlook { silent, hold: v1::RepairHold::ManySilent.into(), ..Default::default() };
    let seen = Layout { outlook: Some(super::Outlook::new(&report)), ..layout(vec![node(2, "", 1)], Vec::new()) };
    let expected = "node 2 has been down for 12 minutes of the last hour; many nodes are down, so only `kv node remove` replaces it";
    assert_eq!(seen.sentences(), [expected]);
}

#[test]
fn a_node_that_just_went_down_shows_when_its_repair_begins() {
    let report = v1::Outlook { silent: vec![v1::SilentNode { node: 2, minutes: 0 }], ..Default::default() };
    let seen = Layout { outlook: Some(super::Outlook::new(&report)), ..layout(vec![node(2, "", 1)], Vec::new()) };
    let expected = "node 2 has been down for under a minute; after 10 minutes, its replicas move to other nodes, if any \
                    can take them";
    assert_eq!(seen.sentences(), [expected]);
}

#[test]
fn a_drain_waits_for_a_node_that_is_back_instead_of_a_new_one() {
    let mut seen = layout((1..=4).map(|id| node(id, "", 1)).collect(), vec![shard(7, &[1, 2, 3])]);
    seen.nodes[2].standing = Standing::Draining;
    seen.nodes[3].standing = Standing::Dead;
    let group = RaftGroupStatus { leader: Some(NodeId(1)), leader_status: None };
    let reason = |seen: &Layout| group.reason(&seen.shards[0], seen).unwrap();
    assert_eq!(reason(&seen).to_string(), "waits: node 4 is back, but not active yet");

    seen.nodes[3].is_unreachable = true;
    assert_eq!(reason(&seen), Reason::NoRoom, "a node that its peers can't reach is not back");
}

#[test]
fn a_repair_says_which_node_its_planner_can_not_reach() {
    let mut nodes: Vec<_> = (1..=4).map(|id| node(id, "", 1)).collect();
    nodes[2].standing = Standing::Leaving;
    let (from, to) = (vec![NodeId(1), NodeId(2)], NodeId(4));
    let link = super::BrokenLink { from, to, address: "d:1".into(), reason: "refused".into() };
    let seen = Layout { broken_links: vec![link], ..layout(nodes, vec![shard(0, &[1, 2, 3])]) };
    let reason =
        RaftGroupStatus { leader: Some(NodeId(1)), leader_status: None }.reason(&seen.shards[0], &seen).unwrap();
    assert_eq!(reason.to_string(), "waits: nodes 1 and 2 can't reach node 4 at d:1: refused");
}

#[test]
fn the_plan_names_the_moves_that_wait_for_acceptance() {
    let member = Node { host: NodeId(1), ..node(5, "a", 0) };
    let nodes = vec![node(1, "a", 1), node(2, "a", 1), node(3, "b", 1), node(4, "c", 0), member];
    let outlook = Some(super::Outlook::default());
    let mut seen = Layout { level: 3, awaits_acceptance: true, outlook, ..layout(nodes, vec![shard(1, &[1, 2, 3])]) };
    let members = "the members of node 1 get equal shares again, which may move replicas and leaderships";
    assert_eq!(seen.plan().unwrap()[1..], [members, "shard 1: a replica moves to another zone"]);
    seen.awaits_acceptance = false;
    seen.shards = vec![shard(1, &[1, 3, 4])];
    assert_eq!(seen.plan().unwrap()[1..], ["no change is due now"]);
}

#[test]
fn blocked_splits_name_the_nodes_that_block_them() {
    let nodes = (1..=5).map(|id| node(id, "", 2));
    let shards = (0..2).map(|id| shard(id, &[1, 2, 3, 4]));
    let outlook = Some(super::Outlook { shards_min: 4, ..Default::default() });
    let mut seen = Layout { outlook, ..layout(nodes.collect(), shards.collect()) };
    seen.nodes[0].room_bytes = Some(51);
    seen.nodes[1].room_bytes = Some(50);
    seen.nodes[2].standing = Standing::Draining;
    seen.nodes[3].is_heard = Some(false);
    seen.nodes[4].is_heard = Some(false);
    let waits = ["2, which is low on disk space", "3, which is draining", "4, which is down"];
    assert_eq!(seen.plan().unwrap()[2..], waits.map(|node| format!("splits wait for node {node}")));
    seen.outlook = Some(super::Outlook::default());
    assert_eq!(seen.plan().unwrap()[1..], ["no change is due now"]);
}

#[test]
fn a_node_whose_shards_are_already_split_blocks_no_split() {
    let quarter = 1 << 62;
    let arcs = [(1, 0..=quarter - 1), (2, quarter..=2 * quarter - 1), (3, 2 * quarter..=u64::MAX)];
    let shards = arcs.map(|(id, arc)| Shard { arc: Some(arc), ..shard(id, &[id]) });
    let nodes = (1..=3).map(|id| Node { room_bytes: Some(0), ..node(id, "", 1) });
    let outlook = Some(super::Outlook { shards_min: 4, ..Default::default() });
    let seen = Layout { outlook, ..layout(nodes.collect(), shards.into()) };
    assert_eq!(seen.plan().unwrap()[2..], ["splits wait for node 3, which is low on disk space"]);
}
