//! Tests what monitoring and readiness probes report while a restore keeps a cluster's shards closed.

use kv_proto::v1::{NoteRestoreRequest, RestoreProgress, backup_client::BackupClient};
use kv_server::testing::{TestCluster, until};

use crate::support::{http_get, scrape};

const ENDED: u64 = u64::MAX;

#[tokio::test]
async fn each_closed_shard_shows_in_metrics_and_findings_and_the_node_stays_ready() {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 2).await.unwrap();
    let admin = cluster.client().await.unwrap().admin();
    let addresses = cluster.addresses(1).unwrap();
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", addresses.client)).unwrap();
    let channel = channel.connect().await.unwrap();

    // Shard 0 is the meta shard. After a recovery, it may have no record of a restore while another shard is still
    // closed.
    for (shard, progress, closed) in [(0, 0, 1), (1, 0, 2), (0, ENDED, 1), (1, ENDED, 0)] {
        let restore = Some(RestoreProgress { number: 1, backup: 7, progress });
        let note = NoteRestoreRequest { shard, restore, floor: 0 };
        until(async || BackupClient::new(channel.clone()).note_restore(note).await.is_ok()).await;

        let line = format!("\nkv_restore_closed_shards {closed}\n");
        until(async || scrape(&cluster, 1).await.contains(&line)).await;
        let findings = admin.checkup().await.unwrap().findings;
        assert_eq!(findings.iter().any(|finding| finding.id == "restore"), closed > 0, "{findings:?}");
        assert!(http_get(&cluster, 1, "/ready").await.contains("200 OK"));
    }
}
