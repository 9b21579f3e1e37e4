//! Tests admin operations against a cluster of fake nodes: the requests sent, progress tracking, and the errors for
//! invalid input.

use crate::fake;

use std::assert_matches;
use std::time::Duration;

use fake::{AdminOperation, Cluster, Stage};
use kv_client::{
    Client, ErrorKind, NodeId, Outcome, ShardId,
    admin::{Reason, Standing},
};
use kv_proto::v1::{self, Standing as Wanted};

const LONG: Duration = Duration::from_mins(1);

/// Starts a fake four-node cluster whose feature level supports membership changes. Node 4 has no replicas yet.
fn four_node_cluster() -> Cluster {
    let mut cluster = Cluster::start(3);
    cluster.raise_level();
    cluster.join(4);
    cluster
}

fn operations(cluster: &Cluster) -> Vec<AdminOperation> {
    cluster.store.lock().members.operations.iter().map(|(_, operation)| operation.clone()).collect()
}

fn refusal(kind: v1::ErrorKind, message: &str) -> v1::ErrorDetail {
    let outcome = v1::Outcome::NotApplied.into();
    v1::ErrorDetail { kind: kind.into(), outcome, message: message.into(), ..Default::default() }
}

#[tokio::test]
async fn a_drain_is_followed_until_the_node_holds_nothing() {
    let cluster = four_node_cluster();
    let admin = cluster.client().await.admin();
    let mut reported: Vec<String> = Vec::new();
    let drain = admin.drain(NodeId(2)).wait(LONG).on_progress(|progress| {
        let of_one = progress.steps.iter().find(|step| step.shard == Some(ShardId(1)));
        reported.extend(of_one.map(ToString::to_string).filter(|text| reported.last() != Some(text)));
    });
    let progress = drain.await.unwrap();
    assert!(progress.is_done(), "{progress:?}");
    assert_eq!(progress.percent(), 100, "{progress:?}");
    assert_eq!((progress.done, progress.total), (4, 4));
    let expected = [
        "shard 1: a snapshot is being sent to node 4",
        "shard 1: 62 % sent to node 4",
        "shard 1: node 4 has caught up, and gets its vote",
        "shard 1: the replica on node 2 is being removed",
    ];
    assert_eq!(
        reported.iter().filter(|text| expected.contains(&text.as_str())).count(),
        expected.len(),
        "{reported:#?}"
    );
    let layout = admin.layout().await.unwrap();
    assert_eq!((layout.nodes[1].standing, layout.nodes[1].replicas), (Standing::Draining, 0));
    assert_eq!(operations(&cluster), [AdminOperation::SetMemberState { node: 2, standing: Wanted::Draining }]);

    admin.cancel_drain(NodeId(2)).wait(LONG).await.unwrap();
    assert_eq!(admin.nodes().await.unwrap()[1].standing, Standing::Active);
}

#[tokio::test]
async fn a_dead_node_is_removed_and_another_takes_its_place() {
    let mut cluster = four_node_cluster();
    cluster.kill(2);
    let admin = cluster.client().await.admin();
    let removal = admin.remove([NodeId(2)]);
    let forecast = removal.forecast().await.unwrap();
    assert_eq!(forecast.to_string(), "node 2 holds 4 replicas\nnode 4 gets 4, and then holds 4");
    let progress = removal.wait(LONG).await.unwrap();
    assert!(progress.is_done(), "{progress}");
    let layout = admin.layout().await.unwrap();
    assert_eq!(layout.nodes.iter().map(|node| node.node.0).collect::<Vec<_>>(), [1, 3, 4]);
    assert!(layout.removed.contains(&NodeId(2)));

    admin.remove([NodeId(2)]).await.unwrap();
    assert_eq!(operations(&cluster).len(), 1, "it was removed already");
    let gone = admin.drain(NodeId(2)).await.unwrap_err();
    assert_eq!(gone.to_string(), "node 2 was removed from the cluster; the cluster has nodes 1, 3 and 4");
}

#[tokio::test]
async fn a_removal_ignores_another_cluster_that_has_taken_the_address_of_the_dead_node() {
    let mut cluster = four_node_cluster();
    let other = four_node_cluster();
    other.store.lock().map.version += 100;
    cluster.kill(2);
    cluster.store.lock().map.nodes[1].client_address = other.nodes[1].address.clone();

    let progress = cluster.client().await.admin().remove([NodeId(2)]).wait(LONG).await.unwrap();
    assert!(progress.is_done(), "{progress}");
    assert_eq!(operations(&other), []);
}

#[tokio::test]
async fn a_removal_without_spare_nodes_needs_consent_and_plans_fewer_replicas() {
    let cluster = Cluster::start(3);
    cluster.raise_level();
    let admin = cluster.client().await.admin();
    let refused = admin.remove([NodeId(3)]).await.unwrap_err();
    assert_eq!((refused.kind(), refused.outcome()), (ErrorKind::Invalid, Outcome::NotApplied));
    let expected = "node 3 holds 4 replicas\nshards 1, 2, 3 and meta keep 2 of 3 replicas, because no other node can take \
                    one; then they survive 0 failures of nodes instead of 1\nadd a node first, or allow fewer replicas";
    assert_eq!(refused.to_string(), expected);
    assert_eq!(operations(&cluster), []);
    let all = admin.remove([1, 2, 3].map(NodeId)).allow_fewer_replicas().await.unwrap_err();
    assert!(all.to_string().contains("has no replica elsewhere"), "{all}");

    let progress = admin.remove([NodeId(3)]).allow_fewer_replicas().wait(LONG).await.unwrap();
    assert!(progress.is_done(), "{progress}");
    let layout = admin.layout().await.unwrap();
    assert!(layout.shards.iter().all(|shard| shard.nodes() == [NodeId(1), NodeId(2)]), "{layout:?}");
}

#[tokio::test]
async fn a_replica_moves_and_the_same_operation_again_changes_nothing() {
    let cluster = four_node_cluster();
    let admin = cluster.client().await.admin();
    let operation = admin.move_replica(ShardId(2), NodeId(3), NodeId(4));
    assert!(operation.clone().wait(LONG).await.unwrap().is_done());
    assert_eq!(admin.shards().await.unwrap()[2].nodes(), [1, 2, 4].map(NodeId));
    operation.await.unwrap();
    assert_eq!(operations(&cluster), [AdminOperation::Plan { shard: 2, epoch: 1, nodes: vec![1, 2, 4] }]);

    admin.set_replicas(ShardId(2), [4, 1].map(NodeId)).wait(LONG).await.unwrap();
    assert_eq!(admin.shards().await.unwrap()[2].nodes(), [4, 1].map(NodeId));
}

#[tokio::test]
async fn each_operation_splits_a_shard_once() {
    let cluster = four_node_cluster();
    let admin = cluster.client().await.admin();
    let mut reported = Vec::new();
    let waited = admin.split(ShardId(1)).wait(LONG).on_progress(|progress| reported.push(progress.to_string()));
    assert!(waited.await.unwrap().is_done());
    assert_eq!(reported.first().unwrap(), "shard 1: the upper half of its keys goes to the new shard 4");
    let layout = admin.layout().await.unwrap();
    let arc = |shard: u64| layout.shard(ShardId(shard)).unwrap().arc.clone().unwrap();
    assert_eq!(arc(4).start() - 1, *arc(1).end());

    // The second split finds the first still in progress.
    admin.split(ShardId(4)).await.unwrap();
    admin.split(ShardId(4)).await.unwrap();
    let first = AdminOperation::Split { shard: 1, epoch: 1 };
    assert_eq!(operations(&cluster), [first, AdminOperation::Split { shard: 4, epoch: 2 }]);
}

#[tokio::test]
async fn errors_for_invalid_operations_list_the_valid_choices() {
    let cluster = four_node_cluster();
    let admin = cluster.client().await.admin();
    let one = NodeId(1);
    let two = NodeId(2);
    let four = NodeId(4);
    let nine = NodeId(9);
    let first = ShardId(1);
    let last = ShardId(9);

    let cases = [
        (admin.drain(nine), "node 9 is not there; the cluster has nodes 1, 2, 3 and 4"),
        (admin.move_replica(last, one, four), "there is no shard 9"),
        (admin.move_replica(first, four, nine), "node 9 is not there"),
        (
            admin.move_replica(first, one, two),
            "node 2 has a replica of shard 1 already; it has replicas on nodes 1, 2 and 3",
        ),
        (admin.transfer_leadership(first, four), "node 4 has no replica of shard 1"),
        (admin.split(ShardId(0)), "the meta shard holds no keys"),
        (admin.set_replicas(first, []), "one node at least"),
        (admin.set_replicas(first, [one, two, one]), "node 1 is named twice"),
    ];

    for (operation, expected) in cases {
        let error = operation.await.unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Invalid, Outcome::NotApplied), "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }

    assert_eq!(admin.remove([]).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(operations(&cluster), [], "no node was bothered");

    let memory = kv_client::testing::MemoryKv::new().client().admin();
    assert_eq!(memory.drain(one).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_leadership_transfer_is_permanent() {
    let cluster = Cluster::start(3);
    let admin = cluster.client().await.admin();
    let operation = admin.transfer_leadership(ShardId(2), NodeId(3));
    cluster.raise_level();
    assert!(operation.wait(LONG).await.unwrap().is_done());
    let shard = &admin.shards().await.unwrap()[2];
    assert_eq!((shard.leader, shard.nodes()), (Some(NodeId(3)), [3, 1, 2].map(NodeId).to_vec()));
}

#[tokio::test]
async fn a_node_that_does_not_know_an_operation_is_named() {
    let cluster = four_node_cluster();
    cluster.store.lock().members.released = [1].into();
    let admin = cluster.client().await.admin();
    let error = admin.drain(NodeId(2)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unsupported, Outcome::NotApplied));
    assert!(error.to_string().starts_with("node 1 runs an older version"), "{error}");
}

#[tokio::test]
async fn an_operation_that_is_not_accepted_yet_is_retried_while_its_caller_waits() {
    let cluster = four_node_cluster();
    let store = cluster.store.clone();
    let agreeing = refusal(v1::ErrorKind::NoQuorum, "the nodes are agreeing on what they all can do");
    store.lock().members.refusals.extend(vec![agreeing; 10_000]);
    let admin = cluster.client().await.admin();
    let operation = admin.drain(NodeId(2)).deadline(Duration::from_millis(200));
    let error = operation.clone().await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied), "{error}");
    assert!(error.to_string().contains("agreeing on what they all can do"), "{error}");
    let mut reasons = Vec::new();
    let waited = operation.wait(LONG).on_progress(|progress| {
        store.lock().members.refusals.clear();
        reasons.extend(progress.steps.first().map(|step| step.reason.clone()));
    });
    assert!(waited.await.unwrap().is_done());
    assert_matches!(&reasons[0], Reason::NotTaken(why) if why.contains("agreeing"), "{reasons:?}");
}

#[tokio::test]
async fn a_change_is_not_resent_after_an_unknown_outcome() {
    let cluster = four_node_cluster();
    let admin = cluster.client().await.admin();
    let unknown = v1::ErrorDetail { outcome: v1::Outcome::Unknown.into(), ..refusal(v1::ErrorKind::Timeout, "late") };
    let changes = [
        admin.remove([NodeId(4)]).wait(LONG),
        admin.drain(NodeId(2)).wait(LONG),
        admin.cancel_drain(NodeId(2)).wait(LONG),
        admin.move_replica(ShardId(2), NodeId(3), NodeId(4)).wait(LONG),
    ];
    for (earlier, change) in changes.into_iter().enumerate() {
        cluster.store.lock().members.refusals.push_back(unknown.clone());
        assert_eq!(change.await.unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(operations(&cluster).len(), earlier + 1);
    }
}

#[tokio::test]
async fn a_wait_ends_when_its_time_is_up_or_another_operation_comes() {
    let cluster = four_node_cluster();
    let store = cluster.store.clone();
    store.lock().members.stage_max = Some(Stage::Entries);
    let admin = cluster.client().await.admin();
    let progress = admin.drain(NodeId(2)).wait(Duration::from_secs(4)).await.unwrap();
    assert!(!progress.is_done(), "{progress}");
    assert!(progress.percent() > 0, "{progress}");
    assert!(progress.percent() < 100, "{progress}");
    assert!(
        progress.to_string().starts_with("0 of 4 shards done; shards 1, 2, 3 and meta: 62 % sent to node 4"),
        "{progress}"
    );

    let waited = admin.drain(NodeId(2)).wait(LONG).on_progress(|_| {
        let mut store = store.lock();
        store.map.standings.clear();
        store.map.version += 1;
    });
    let error = waited.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert_eq!(error.to_string(), "a later operation has replaced this one: it wants node 2 to take replicas");
}

#[tokio::test]
async fn a_hanging_node_does_not_delay_its_own_removal() {
    let mut cluster = Cluster::start(3);
    cluster.raise_level();
    // This listener accepts connections but never responds.
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    cluster.kill(3);
    cluster.store.lock().map.nodes[2].client_address = hanging.local_addr().unwrap().to_string();
    let client = Client::builder().endpoints([&cluster.nodes[0].address]).connect_timeout(Duration::from_millis(1_500));
    let admin = client.connect().await.unwrap().admin();
    let removal = admin.remove([NodeId(3)]).allow_fewer_replicas().deadline(Duration::from_secs(1));
    removal.await.unwrap();
    let plans =
        operations(&cluster).into_iter().filter(|operation| matches!(operation, AdminOperation::Plan { .. })).count();
    assert_eq!(plans, 4, "one for each shard");
}
