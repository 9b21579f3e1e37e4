//! Tests membership changes: nodes that join, restart, are removed or are wiped, and clusters with mixed versions.

use std::{fs, time::Duration};

use kv_client::ShardId;
use kv_core::{
    bootstrap::{JoinerFile, StoredIdentity},
    level::Level,
    types::NodeId,
};
use kv_proto::{
    status::from_details,
    v1::{self, cluster_client::ClusterClient},
};
use kv_server::{
    Config, Ending, Failure, Trouble,
    disk::RealFiles,
    testing::{TestCluster, until},
};
use tokio::time::timeout;
use tonic::{Code, Request, Status, transport::Channel};

use crate::support::{read_all, start_cluster, write_all};

/// Timeout for each test step, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Starts a cluster with four shards. The cluster raises its feature level one second after all nodes support a newer
/// level.
async fn cluster(nodes: u64, mut change: impl FnMut(&mut Config)) -> TestCluster {
    start_cluster(nodes, 4, |config| {
        config.settings.shards_per_node = 0;
        config.settings.raise_ticks = 20;
        change(config);
    })
    .await
}

async fn admin(cluster: &TestCluster, node: u64) -> ClusterClient<Channel> {
    let address = cluster.addresses(node).unwrap().client;
    ClusterClient::connect(format!("http://{address}")).await.unwrap()
}

async fn map(cluster: &TestCluster, node: u64) -> v1::ShardMap {
    admin(cluster, node).await.topology(v1::TopologyRequest::default()).await.unwrap().into_inner().map.unwrap()
}

/// Restarts each of the nodes with the newest feature level.
async fn upgrade(cluster: &mut TestCluster, nodes: std::ops::RangeInclusive<u64>) {
    for node in nodes {
        cluster.kill(node).unwrap();
        cluster.configure(node, |config| config.settings.level = Level::NEWEST).unwrap();
        cluster.restart(node).unwrap();
    }
    ready(cluster).await;
}

async fn until_level(cluster: &TestCluster, node: u64, level: u32) {
    until(|| async { (map(cluster, node).await.level == level).then_some(()) }).await;
}

async fn ready(cluster: &TestCluster) {
    if let Ok(ready) = timeout(TIMEOUT, cluster.ready()).await {
        return ready.unwrap();
    }
    let reasons = cluster.nodes().map(|node| (node, cluster.server(node).and_then(|server| server.unready())));
    panic!("nodes are not ready: {:?}", reasons.collect::<Vec<_>>());
}

async fn join(cluster: &mut TestCluster) -> u64 {
    timeout(TIMEOUT, cluster.join()).await.expect("it joins in time").unwrap()
}

async fn failure(cluster: &TestCluster, node: u64) -> Failure {
    match timeout(TIMEOUT, cluster.server(node).unwrap().ended()).await.expect("it ends in time") {
        Ending::Failed(failure) => failure,
        other => panic!("node {node} ended with {other:?}"),
    }
}

fn change(node: u64, standing: v1::Standing) -> v1::ChangeNodeRequest {
    v1::ChangeNodeRequest { node, standing: standing.into(), forwarded: false }
}

/// Moves the replicas of `shard` to `nodes`, and waits until the move is complete.
async fn move_to(cluster: &TestCluster, shard: u64, nodes: &[u64]) {
    let row = |map: v1::ShardMap| map.shards.into_iter().find(|row| row.shard == shard).unwrap();
    // Retry until the plan is accepted.
    until(|| async {
        // Reread the epoch, because the cluster may be rebalancing this shard at the same time.
        let epoch = row(map(cluster, nodes[0]).await).epoch;
        let plan = v1::PlanReplicasRequest { shard, epoch, nodes: nodes.to_vec(), forwarded: false };
        admin(cluster, nodes[0]).await.plan_replicas(plan).await.ok()
    })
    .await;
    // Wait until the replicas are on the requested nodes.
    until(|| async {
        let map = map(cluster, nodes[0]).await;
        let is_planned = map.plans.iter().any(|plan| plan.shard == shard);
        let mut at: Vec<_> = row(map).replicas.iter().map(|place| place.node).collect();
        at.sort_unstable();
        (!is_planned && at == nodes).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_older_build_takes_part_until_all_are_upgraded_and_is_kept_out_afterwards() {
    let older = |config: &mut Config| config.settings.level = Level::SERVED_MIN;
    let mut cluster = cluster(3, older).await;
    let client = cluster.client().await.unwrap();
    upgrade(&mut cluster, 1..=2).await;
    write_all(&client, 0..10).await;
    assert_eq!(map(&cluster, 1).await.level, Level::SERVED_MIN.0);

    cluster.kill(3).unwrap();
    cluster.configure(3, |config| config.settings.level = Level::NEWEST).unwrap();
    cluster.restart(3).unwrap();
    for node in 1..=3 {
        until_level(&cluster, node, Level::NEWEST.0).await;
    }
    ready(&cluster).await;
    write_all(&client, 10..20).await;
    let joined = cluster.join_with(|config| config.settings.level = Level::SERVED_MIN, |_| {}).await;
    assert!(joined.unwrap_err().message.contains("upgrade it"));
    // The older build can no longer read the data directory, and leaves it unchanged.
    cluster.kill(3).unwrap();
    cluster.configure(3, older).unwrap();
    let refused = cluster.restart(3).unwrap_err();
    assert_eq!(refused.trouble, Trouble::DataDirectory, "{refused}");
    cluster.configure(3, |config| config.settings.level = Level::NEWEST).unwrap();
    cluster.restart(3).unwrap();
    ready(&cluster).await;
    read_all(&client, 0..20).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_level_rises_once_a_dead_older_node_is_removed_and_that_node_stays_out() {
    let mut cluster = cluster(3, |config| config.settings.level = Level::SERVED_MIN).await;
    upgrade(&mut cluster, 1..=2).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..10).await;
    cluster.kill(3).unwrap();
    until(|| async {
        let mut admin = admin(&cluster, 1).await;
        admin.change_node(change(3, v1::Standing::Leaving)).await.ok()
    })
    .await;
    until_level(&cluster, 1, Level::NEWEST.0).await;
    until_level(&cluster, 2, Level::NEWEST.0).await;
    cluster.restart(3).unwrap();
    let ending = timeout(TIMEOUT, cluster.server(3).unwrap().ended()).await.unwrap();
    assert!(matches!(&ending, Ending::Failed(failure) if failure.message.contains("was removed")), "{ending:?}");
    read_all(&client, 0..10).await;
}

#[tokio::test]
async fn a_node_does_not_resend_a_change_that_a_hanging_leader_may_still_apply() {
    fn request<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(Duration::from_secs(5));
        request
    }
    let is_unknown =
        |status: Status| from_details(status.details()).is_none_or(|it| it.outcome() == v1::Outcome::Unknown);
    let cluster = cluster(3, |_| {}).await;
    let client = cluster.client().await.unwrap();

    // A resent change would succeed at the next leader. So does one that is first sent after the election, in which
    // case the test starts over.
    until(async || {
        let leader = until(async || client.admin().layout().await.unwrap().shards[0].leader).await.0;
        let mut follower = admin(&cluster, leader % 3 + 1).await;
        let mut other = follower.clone();
        let hold = Some(v1::change_policy_request::Change::HoldLevel(true));

        cluster.faults(leader).unwrap().pause();
        let (member, policy) = tokio::join!(
            follower.change_node(request(change(leader, v1::Standing::Active))),
            other.change_policy(request(v1::ChangePolicyRequest { change: hold, forwarded: false })),
        );
        cluster.faults(leader).unwrap().resume();
        member.is_err_and(is_unknown) && policy.is_err_and(is_unknown)
    })
    .await;
}

#[tokio::test]
async fn a_change_that_no_leader_accepts_is_reported_as_not_applied() {
    let mut cluster = cluster(3, |_| {}).await;
    let admin = cluster.client().await.unwrap().admin();
    (2..=3).for_each(|node| cluster.kill(node).unwrap());

    // The first attempts may still reach a leader that is about to step down.
    until(async || {
        let error = admin.drain(NodeId(2)).deadline(Duration::from_secs(1)).await.unwrap_err();
        if error.is_retryable() { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test]
async fn a_replica_without_a_vote_is_reported_as_a_learner() {
    let mut cluster = cluster(3, |_| {}).await;
    let client = cluster.client().await.unwrap();
    let roles = async |cluster: &TestCluster, node| -> Vec<_> {
        let status = admin(cluster, node).await.status(v1::StatusRequest {}).await.unwrap().into_inner();
        status.shards.iter().map(v1::ShardStatus::role).collect()
    };
    assert!(!roles(&cluster, 2).await.contains(&v1::ReplicaRole::Learner));

    // A node that can't sync its log never catches up, so its replicas get no vote.
    let new = join(&mut cluster).await;
    cluster.faults(new).unwrap().stall_log();
    until(async || client.admin().drain(NodeId(2)).await).await;
    until(async || roles(&cluster, new).await.contains(&v1::ReplicaRole::Learner).then_some(())).await;
}

#[tokio::test]
async fn a_new_node_joins_takes_replicas_and_is_the_same_after_a_restart() {
    let mut cluster = cluster(3, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..20).await;
    assert_eq!(join(&mut cluster).await, 4);
    let identity = fs::read(cluster.data(4).join("identity")).unwrap();
    assert_eq!(identity[8..12], [7, 0, 0, 0], "earlier releases refuse this format");
    assert_eq!(fs::read(cluster.data(1).join("identity")).unwrap()[8..12], [7, 0, 0, 0]);
    timeout(TIMEOUT, cluster.drain(1)).await.expect("node 1 is drained in time").unwrap();
    assert!(map(&cluster, 4).await.shards.iter().all(|row| row.replicas.iter().any(|place| place.node == 4)));
    cluster.kill(1).unwrap();
    write_all(&client, 20..40).await;
    cluster.kill(4).unwrap();
    cluster.restart(4).unwrap();
    ready(&cluster).await;
    assert_eq!(cluster.server(4).unwrap().node(), Some(NodeId(4)));
    // From here on, every quorum needs the new node.
    cluster.kill(2).unwrap();
    write_all(&client, 40..50).await;
    read_all(&client, 0..50).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn one_node_grows_to_three_and_shrinks_to_the_newest_one() {
    let mut cluster = cluster(1, |_| {}).await;
    write_all(&cluster.client().await.unwrap(), 0..20).await;
    assert_eq!((join(&mut cluster).await, join(&mut cluster).await), (2, 3));
    let has_replicas = async |cluster: &TestCluster, count: usize| {
        let map = map(cluster, 3).await;
        (map.plans.is_empty() && map.shards.iter().all(|row| row.replicas.len() == count)).then_some(())
    };
    // Wait until every shard has three replicas.
    until(|| has_replicas(&cluster, 3)).await;
    for node in [1, 2] {
        timeout(TIMEOUT, cluster.remove(node)).await.expect("the node is removed in time").unwrap();
    }
    // Wait until every shard has a single replica.
    until(|| has_replicas(&cluster, 1)).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 20..30).await;
    read_all(&client, 0..30).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_operator_moves_replicas_through_any_node() {
    let mut cluster = cluster(3, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..20).await;
    assert_eq!(join(&mut cluster).await, 4);
    for (shard, nodes) in [(1, [2, 3, 4]), (2, [1, 3, 4]), (0, [1, 2, 4])] {
        move_to(&cluster, shard, &nodes).await;
    }
    read_all(&client, 0..20).await;
    let mut admin = admin(&cluster, 4).await;
    let nowhere = v1::PlanReplicasRequest { shard: 1, epoch: 1, nodes: vec![1, 2, 9], forwarded: false };
    assert_eq!(admin.plan_replicas(nowhere).await.unwrap_err().code(), Code::InvalidArgument);
    let refused = admin.change_node(change(9, v1::Standing::Draining)).await.unwrap_err();
    assert!(refused.message().contains("the cluster has no node 9"), "{refused}");
    let refused = admin.change_node(change(1, v1::Standing::Removed)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_removed_node_never_comes_back() {
    let mut cluster = cluster(4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..20).await;
    let members = cluster.nodes().map(|id| (NodeId(id), cluster.addresses(id).unwrap().peer.to_string()));
    let config = Config { shards: 4, ..Config::new(NodeId(2), members.collect(), cluster.data(2)) };

    // A dead node can be removed too.
    cluster.kill(2).unwrap();
    timeout(TIMEOUT, cluster.remove(2)).await.expect("node 2 is removed in time").unwrap();
    read_all(&client, 0..20).await;

    let removed = kv_server::Server::start(config.clone()).unwrap();
    let Ending::Failed(refused) = timeout(TIMEOUT, removed.ended()).await.unwrap() else { panic!("it is refused") };
    assert_eq!(refused.trouble, Trouble::DataDirectory, "{refused}");
    assert!(refused.message.contains("node 2 was removed from the cluster"), "{refused}");
    drop(removed);

    // The removed node's address is free for a new node, which gets a new id.
    fs::remove_dir_all(&config.data).unwrap();
    let peers = vec![cluster.addresses(1).unwrap().peer.to_string()];
    let rejoined =
        kv_server::Server::start(Config::joining(peers, config.members[&NodeId(2)].clone(), &config.data)).unwrap();
    timeout(TIMEOUT, rejoined.ready()).await.unwrap();
    assert_eq!((rejoined.node(), rejoined.ending()), (Some(NodeId(5)), None));

    // A running node exits when it is removed.
    admin(&cluster, 1).await.change_node(change(3, v1::Standing::Leaving)).await.unwrap();
    let refused = failure(&cluster, 3).await;
    assert!(refused.message.contains("node 3 was removed from the cluster"), "{refused}");
    read_all(&client, 0..20).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn nodes_begin_with_the_newest_map_and_can_do_without_it() {
    let mut cluster = cluster(3, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..10).await;
    assert_eq!(join(&mut cluster).await, 4);

    // Wait until all nodes have stored the map. An initial member that restarts alone then knows about node 4 from its
    // own disk.
    until(|| async {
        let has_stored = |node: u64| {
            let bytes = fs::read(cluster.data(node).join("map")).unwrap_or_default();
            let address = cluster.addresses(4).unwrap().peer.to_string();
            bytes.windows(address.len()).any(|part| part == address.as_bytes())
        };
        (1..=4).all(has_stored).then_some(())
    })
    .await;

    (1..=4).for_each(|node| cluster.kill(node).unwrap());
    cluster.restart(1).unwrap();
    // Wait until node 1 serves its stored map.
    until(|| async {
        let mut admin = admin(&cluster, 1).await;
        let map = admin.topology(v1::TopologyRequest::default()).await.ok()?.into_inner().map?;
        (map.nodes.len() == 4).then_some(())
    })
    .await;
    cluster.kill(1).unwrap();

    // A corrupt map file is treated as missing.
    fs::write(cluster.data(1).join("map"), "damaged").unwrap();
    fs::remove_file(cluster.data(2).join("map")).unwrap();
    fs::remove_file(cluster.data(4).join("map")).unwrap();
    (1..=4).for_each(|node| cluster.restart(node).unwrap());
    ready(&cluster).await;
    read_all(&client, 0..10).await;
    for node in 1..=4 {
        // Wait until the node has the current map again.
        until(|| async { (map(&cluster, node).await.nodes.len() == 4).then_some(()) }).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_wiped_node_reports_what_to_do_and_does_not_rejoin_under_another_id() {
    let mut cluster = cluster(3, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..10).await;
    assert_eq!(join(&mut cluster).await, 4);
    cluster.kill(4).unwrap();
    fs::remove_dir_all(cluster.data(4)).unwrap();
    cluster.restart(4).unwrap();
    let refused = failure(&cluster, 4).await;
    assert_eq!(refused.trouble, Trouble::DataDirectory, "{refused}");
    assert!(refused.message.contains("is its disk mounted?"), "{refused}");
    assert!(refused.message.contains("kv node remove 4"), "{refused}");
    // A wiped initial member that restarts with its old configuration gets the same advice.
    cluster.kill(3).unwrap();
    fs::remove_dir_all(cluster.data(3)).unwrap();
    cluster.restart(3).unwrap();
    let refused = failure(&cluster, 3).await;
    assert!(refused.message.contains("wiped"), "{refused}");
    assert!(refused.message.contains("kv node remove 3"), "{refused}");
    assert!(refused.message.contains("--join"), "{refused}");
    read_all(&client, 0..10).await;
}

#[tokio::test]
async fn directories_and_ways_to_start_that_do_not_go_together_are_refused() {
    let mut cluster = cluster(1, |_| {}).await;
    let directory = tempfile::tempdir().unwrap();
    let to = |address: String, data: &str| Config {
        peer_listen: Some("127.0.0.1:0".to_owned()),
        ..Config::joining(vec![address], "127.0.0.1:1", directory.path().join(data))
    };
    let refused = |config: Config| {
        let failure = kv_server::Server::start(config).unwrap_err();
        (failure.trouble.exit_code(), failure.message)
    };

    let peer = cluster.addresses(1).unwrap().peer.to_string();
    let (code, message) = refused(Config { node: NodeId(7), ..to(peer.clone(), "numbered") });
    assert_eq!(code, 2, "{message}");
    assert!(message.contains("leave --node out"), "{message}");

    // This node tries to join through a client port, which doesn't implement the join RPC, so it keeps waiting.
    let waiting = kv_server::Server::start(to(cluster.addresses(1).unwrap().client.to_string(), "waiting")).unwrap();
    // Wait until the node reports why it can't join.
    let reason = until(|| async { waiting.unready().filter(|reason| reason.contains("another of its ports")) }).await;
    assert!(reason.contains("waiting to join the cluster"), "{reason}");
    drop(waiting);

    let members = [(NodeId(1), "127.0.0.1:1".to_owned())];
    let bootstrap_config = Config {
        peer_listen: Some("127.0.0.1:0".to_owned()),
        ..Config::new(NodeId(1), members.into(), directory.path().join("waiting"))
    };
    let (code, message) = refused(bootstrap_config);
    assert_eq!(code, 3, "{message}");
    assert!(message.contains("has asked to join"), "{message}");

    // A member that has joined may be restarted with either a join configuration or a member list.
    let node = join(&mut cluster).await;
    cluster.kill(node).unwrap();
    let peers = [1, node].map(|node| (NodeId(node), cluster.addresses(node).unwrap().peer.to_string()));
    cluster
        .configure(node, |config| {
            config.join = Vec::new();
            config.peer_address = None;
            config.node = NodeId(node);
            config.members = peers.into();
        })
        .unwrap();
    cluster.restart(node).unwrap();
    ready(&cluster).await;
}

#[tokio::test]
async fn a_node_that_missed_the_answer_asks_again_and_gets_the_same_id() {
    let mut cluster = cluster(1, |_| {}).await;
    assert_eq!(join(&mut cluster).await, 2);
    cluster.kill(2).unwrap();
    let mut files = RealFiles::open(cluster.data(2)).unwrap();
    let Ok(Some(StoredIdentity::Joiner(joined))) = StoredIdentity::load(&mut files) else { panic!("it has joined") };
    // Simulate a crash before the node stored the join response. It marks its directories only after that.
    JoinerFile { admittance: None, ..joined.clone() }.store(&mut files).unwrap();
    let marker = format!("owner-{}-2", joined.admittance.as_ref().unwrap().record.cluster_id());
    for part in ["log", "checkpoints"] {
        fs::remove_file(cluster.data(2).join(part).join(&marker)).unwrap();
    }
    cluster.restart(2).unwrap();
    ready(&cluster).await;
    assert_eq!(cluster.server(2).unwrap().node(), Some(NodeId(2)));
    assert_eq!(map(&cluster, 1).await.nodes.len(), 2);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_finds_the_others_after_they_have_moved() {
    let directory = tempfile::tempdir().unwrap();
    let start = || {
        let change = |config: &mut Config| config.shards = 4;
        TestCluster::start_with(3, Some(directory.path().to_owned()), change)
    };
    let mut cluster = start().await.unwrap();
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..10).await;
    assert_eq!(join(&mut cluster).await, 4);
    drop(cluster);

    // All nodes restart on new ports, including the node that joined.
    let mut cluster = timeout(TIMEOUT, start()).await.unwrap().unwrap();
    assert_eq!(cluster.nodes().collect::<Vec<_>>(), [1, 2, 3, 4]);
    let client = cluster.client().await.unwrap();
    read_all(&client, 0..10).await;

    // Without its map file, node 4 starts from the outdated map that it received when it joined. The operator gives it
    // a single current address.
    cluster.kill(4).unwrap();
    fs::remove_file(cluster.data(4).join("map")).unwrap();
    let contact = cluster.addresses(1).unwrap().peer;
    let own = cluster.addresses(4).unwrap().peer;
    cluster
        .configure(4, |config| {
            config.node = NodeId(0);
            config.members = Default::default();
            config.join = vec![contact.to_string()];
            config.peer_address = Some(own.to_string());
        })
        .unwrap();
    cluster.restart(4).unwrap();
    ready(&cluster).await;

    let own = cluster.addresses(2).unwrap().peer.to_string();
    // Wait until node 4 has learned the new addresses.
    until(|| async { map(&cluster, 4).await.nodes.iter().any(|node| node.peer_address == own).then_some(()) }).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn shards_are_split_while_clients_write() {
    let mut cluster = cluster(3, |_| {}).await;
    until_level(&cluster, 1, Level::NEWEST.0).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..300).await;
    let admin = client.admin();
    let writes = async {
        // Every write must succeed, and every read must return the latest write.
        for round in 0..u32::MAX {
            let key = format!("key-{}", round % 300);
            let value = format!("value-{}", round % 300);
            client.put(key.clone(), value.clone()).await.unwrap();
            assert_eq!(client.get(key).await.unwrap().unwrap().value, value);
        }
    };
    let splits = async {
        for shard in [1, 2, 5] {
            let progress = admin.split(ShardId(shard)).wait(TIMEOUT).await.unwrap();
            assert!(progress.is_done(), "shard {shard}: {progress}");
        }
    };
    tokio::select! {
        () = writes => {}
        () = splits => {}
    }
    let layout = admin.layout().await.unwrap();
    let arcs: Vec<_> = layout.shards.iter().filter_map(|shard| shard.arc.clone()).collect();
    assert_eq!(arcs.len(), 7, "four shards of the founding, and three new ones");
    assert!(layout.shards.iter().all(|shard| shard.nodes().len() == 3));

    for node in 1..=3 {
        cluster.kill(node).unwrap();
        cluster.restart(node).unwrap();
    }
    ready(&cluster).await;
    read_all(&client, 0..300).await;
    write_all(&client, 0..300).await;
}
