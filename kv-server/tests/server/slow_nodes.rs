//! Tests how a node with a slow disk appears to an operator. The simulator checks how quickly such a node transfers its
//! leaderships.

use std::time::Duration;

use kv_client::{Client, admin::Admin};
use kv_server::testing::{TestCluster, until};
use tokio::time::sleep;

use crate::support::{metric, start_cluster, until_layout};

/// Delay added to each fsync of the slow node. It is far longer than the other nodes' fsyncs, even on a busy machine.
const SYNC_DELAY: Duration = Duration::from_millis(300);
const SLOW_FOR_DISK: &str = r#"kv_node_slow{reason="disk"}"#;

/// Writes in an endless loop to keep all nodes fsyncing. A node only measures its disk's latency while the disk is in
/// use.
async fn write_for_ever(client: &Client) {
    loop {
        // Ignore errors: only the fsyncs matter here.
        let _any = client.put("key", "value").await;
        sleep(Duration::from_millis(50)).await;
    }
}

async fn until_gauge(cluster: &TestCluster, node: u64, expected: f64) {
    until(async || {
        let value = metric(cluster, node, SLOW_FOR_DISK).await;
        if value == expected { Ok(()) } else { Err(value) }
    })
    .await;
}

/// Runs the `kv doctor` checks and returns the description of the `slow-node` finding, or an empty string if there is
/// no such finding.
async fn slow_node_finding(admin: &Admin) -> String {
    let findings = until(async || admin.checkup().await).await.findings;
    findings.into_iter().find(|finding| finding.id == "slow-node").map_or_default(|finding| finding.what)
}

#[tokio::test]
async fn a_node_with_a_slow_disk_is_reported_and_leads_nothing_until_detection_is_off() {
    let starting = start_cluster(3, 3, |config| {
        config.settings.hand_over_ticks = 10;
        config.settings.hand_over_pause_ticks = 10;
    });
    let cluster = starting.await;
    let client = cluster.client().await.unwrap();
    let admin = client.admin();

    // Raise the threshold, because a busy machine delays nodes by more than the default.
    until(async || admin.set("slow-ms", "150").await).await;
    until_layout(&admin, |layout| layout.nodes[1].leads > 0).await;
    until_gauge(&cluster, 2, 0.0).await;

    cluster.faults(2).unwrap().slow_log(SYNC_DELAY);
    let is_reported = async {
        until_gauge(&cluster, 2, 1.0).await;
        until(async || slow_node_finding(&admin).await.contains("syncs take over three times as long on node 2 "))
            .await;
        until_layout(&admin, |layout| {
            let slow = &layout.nodes[1];
            slow.is_slow && slow.leads == 0 && layout.shards.iter().all(|shard| shard.leader.is_some())
        })
        .await;
    };
    tokio::select! { () = write_for_ever(&client) => {}, () = is_reported => {} }

    // Setting `slow-ms` to 0 clears the slow state immediately. Waiting for it to clear would take 15 s of real time.
    cluster.faults(2).unwrap().slow_log(Duration::ZERO);
    until(async || admin.set("slow-ms", "0").await).await;
    until_gauge(&cluster, 2, 0.0).await;
    until(async || slow_node_finding(&admin).await.is_empty()).await;
    until_layout(&admin, |layout| layout.nodes[1].leads > 0).await;
}
