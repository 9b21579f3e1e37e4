//! Tests multi-zone clusters, and admin operations that are blocked or cancelled, as they appear to an operator and in
//! the audit log.

use std::{fs, path::Path, time::Duration};

use kv_client::{
    NodeId,
    admin::{Admin, Layout, Standing},
};
use kv_core::level::Level;
use kv_proto::v1::{self, kv_client::KvClient};
use kv_server::{
    AuditLog, Audited, Config,
    testing::{TestCluster, until},
};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::Request;

use crate::support::until_layout;

/// Timeout for each test step, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_mins(2);

fn small(config: &mut Config) {
    config.shards = 4;
    config.settings.shards_per_node = 0;
    config.settings.raise_ticks = 20;
}

fn in_zone(zones: &str, config: &mut Config) {
    small(config);
    config.zone = zones[config.node.0 as usize - 1..][..1].to_owned();
}

async fn admin_at_level_3(cluster: &TestCluster) -> Admin {
    let admin = cluster.client().await.unwrap().admin();
    until_layout(&admin, |layout| layout.level >= Level::ZONE_PLACEMENT.0).await;
    admin
}

fn is_at_rest(layout: &Layout) -> bool {
    layout.shards.iter().all(|shard| shard.reason.is_none())
}

fn audited(path: &Path) -> Vec<String> {
    let what = |line| serde_json::from_str::<Value>(line).ok()?["what"].as_str().map(str::to_owned);
    fs::read_to_string(path).unwrap().lines().filter_map(what).collect()
}

#[tokio::test]
async fn three_zones_survive_the_loss_of_one_and_a_drained_node_may_be_off() {
    let mut cluster = TestCluster::start_with(5, None, |config| in_zone("aabbc", config)).await.unwrap();
    let client = cluster.client().await.unwrap();
    let admin = admin_at_level_3(&cluster).await;
    assert_eq!(fs::read(cluster.data(1).join("identity")).unwrap()[8], 7, "earlier releases refuse this format");
    // Wait until all nodes respond.
    let layout = until_layout(&admin, |layout| layout.tolerance.shards_missing_replicas == 0).await;
    assert_eq!((layout.tolerance.node_failures, layout.tolerance.zone_failures), (1, 1));

    assert!(admin.drain(NodeId(5)).wait(TIMEOUT).await.unwrap().is_done());
    assert_eq!(admin.layout().await.unwrap().tolerance.zone_failures, 0);
    cluster.kill(5).unwrap();
    let gate = async { while !client.detailed_status().await.unwrap().is_caught_up() {} };
    timeout(TIMEOUT, gate).await.expect("a rolling restart can go on");
    cluster.restart(5).unwrap();
    assert!(admin.cancel_drain(NodeId(5)).wait(TIMEOUT).await.unwrap().is_done());
    // Wait until the cluster tolerates a zone failure again.
    until_layout(&admin, |layout| is_at_rest(layout) && layout.tolerance.zone_failures == 1).await;

    [1, 2].into_iter().for_each(|node| cluster.kill(node).unwrap());
    for key in 0..20 {
        client.put(format!("key-{key}"), "v").deadline(TIMEOUT).await.unwrap();
    }
    // Wait until every shard is missing a replica.
    until_layout(&admin, |layout| layout.tolerance.shards_missing_replicas == 5).await;
    assert!(!client.detailed_status().await.unwrap().is_caught_up());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_removal_is_audited_once_and_taken_back_whole() {
    let directory = tempfile::tempdir().unwrap();
    let path = |node: u64| directory.path().join(node.to_string());
    let with_audit = |config: &mut Config| {
        small(config);
        config.audit_log = Some(AuditLog::new(Some(path(config.node.0)), Audited::Acts));
    };
    let mut cluster = TestCluster::start_with(3, None, with_audit).await.unwrap();
    let admin = admin_at_level_3(&cluster).await;

    cluster.kill(3).unwrap();
    // Wait until node 3 is reported as unresponsive.
    let before = until_layout(&admin, |layout| layout.nodes[2].is_silent()).await;

    let removal = admin.remove([NodeId(2)]).allow_fewer_replicas().deadline(TIMEOUT);
    let forecast = removal.forecast().await.unwrap().to_string();
    assert!(forecast.contains("node 3 is down, and not being removed: the removal waits"), "{forecast}");
    removal.await.unwrap();
    admin.cancel_drain(NodeId(2)).deadline(TIMEOUT).await.unwrap();

    cluster.restart(3).unwrap();
    // Wait until node 2 is active again.
    let after = until_layout(&admin, |layout| layout.nodes[1].standing == Standing::Active).await;
    for (shard, before) in after.shards.iter().zip(&before.shards) {
        assert!(before.replicas.iter().all(|replica| shard.replicas.contains(replica)), "{before:?} is {shard:?}");
    }

    drop(cluster);
    let mut acts: Vec<_> = (1..=3).flat_map(|node| audited(&path(node))).collect();
    // An operation interrupted by an election is retried, so it may be audited twice.
    acts.sort();
    acts.dedup();
    assert_eq!(acts, ["make node 2 active", "make node 2 leaving"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn joins_deaths_and_recoveries_are_audited() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let with_audit = |config: &mut Config| {
        in_zone("a", config);
        config.audit_log = Some(AuditLog::new(Some(path.clone()), Audited::Acts));
        // Shorten the failure detector's "minute" to one second.
        config.settings.silence_ticks = 20;
    };
    let mut cluster = TestCluster::start_secure_with(1, None, with_audit).await.unwrap();
    let admin = admin_at_level_3(&cluster).await;

    let until_audited = async |count: usize| {
        let events = async {
            loop {
                let acts = admin.acts().await.unwrap_or_default().into_iter().filter(|act| act.address == "cluster");
                match acts.map(|act| act.what).collect::<Vec<_>>() {
                    events if events.len() >= count => return events,
                    _ => sleep(Duration::from_millis(100)).await,
                }
            }
        };
        timeout(TIMEOUT, events).await.expect("the event is audited")
    };

    let joined = cluster.join_with(|config| config.audit_log = None, |_| {}).await.unwrap();
    assert_eq!(fs::read(cluster.data(joined).join("identity")).unwrap()[8], 7);
    cluster.kill(joined).unwrap();
    until_audited(2).await;

    cluster.kill(1).unwrap();
    let mut recover = std::process::Command::new(env!("CARGO_BIN_EXE_kv-server"));
    let recovered =
        recover.arg("recover").arg(cluster.data(1)).args(["--apply", "--lost-nodes", "2"]).output().unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    cluster.restart(1).unwrap();

    let events = until_audited(3).await;
    let expected = ["node 2 joins at", "node 2 is declared dead", "the cluster goes on after recovery 1"];
    assert_eq!(events.len(), 3, "{events:?}");
    assert!(events.iter().zip(expected).all(|(is, start)| is.starts_with(start)), "{events:?}");
    drop(cluster);
    assert!(events.iter().all(|event| audited(&path).contains(event)), "{:?}", audited(&path));
}

#[tokio::test]
async fn a_node_avoids_a_partitioned_replica_in_its_zone() {
    let cluster = TestCluster::start_with(4, None, |config| in_zone("aabb", config)).await.unwrap();
    let client = cluster.client().await.unwrap();
    admin_at_level_3(&cluster).await;

    // Find a key whose shard has only one replica in zone b. The zone's other node acts as the gateway.
    let stub = async |node| KvClient::connect(format!("http://{}", cluster.addresses(node).unwrap().client)).await;
    let get = |key: &str, consistency: v1::Consistency| {
        let key = key.to_owned().into();
        Request::new(v1::GetRequest { key, consistency: consistency.into(), age_ms_max: 100 })
    };
    let mut keys = (0..).flat_map(|number| [3, 4].map(|node| (format!("key-{number}"), node)));
    let (key, gateway) = until(async || {
        let (key, node) = keys.next()?;
        let mut local = get(&key, v1::Consistency::Stale);
        local.metadata_mut().insert(kv_proto::HERE_ONLY, "1".parse().unwrap());
        stub(node).await.unwrap().get(local).await.is_err().then_some((key, node))
    })
    .await;
    let neighbour = if gateway == 3 { 4 } else { 3 };
    let mut stub = stub(gateway).await.unwrap();

    // Only the neighbour misses the new value, so stale reads reveal which replica the gateway tries first.
    cluster.partition(&[neighbour], &[1, 2]).unwrap();
    client.put(key.clone(), "new").deadline(TIMEOUT).await.unwrap();
    let mut is_new =
        async |consistency| Some(stub.get(get(&key, consistency)).await.ok()?.into_inner().entry.is_some());
    until(async || is_new(v1::Consistency::Stale).await == Some(false)).await;

    until(async || {
        is_new(v1::Consistency::Bounded).await == Some(true) && is_new(v1::Consistency::Stale).await == Some(true)
    })
    .await;

    // Without further failures, the gateway goes back to the replica in its own zone.
    until(async || is_new(v1::Consistency::Stale).await == Some(false)).await;
}
