//! Tests the `Snapshot` RPC and snapshot scans.

use std::time::Duration;

use bytes::Bytes;
use kv_core::snapshot::{IDLE_MICROS_MAX, SnapshotId};
use kv_proto::v1::{self, kv_client::KvClient, snapshot_request::Action};
use kv_server::testing::{TestCluster, until};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::{
    data::support::{cluster, fill, node, prefix, with_deadline},
    support::{data_files, metric, random_value},
};

type Kv = KvClient<Channel>;

async fn call(kv: &mut Kv, id: &str, action: Action) -> Result<v1::SnapshotResponse, Status> {
    let request = v1::SnapshotRequest { id: id.to_owned(), action: Some(action) };
    Ok(kv.snapshot(with_deadline(request)).await?.into_inner())
}

async fn open(kv: &mut Kv, keys: &str) -> Result<String, Status> {
    Ok(call(kv, "", Action::Open(prefix(keys).unwrap())).await?.id)
}

async fn get(kv: &mut Kv, id: &str, key: impl Into<Bytes>) -> Result<Option<Bytes>, Status> {
    Ok(call(kv, id, Action::Get(key.into())).await?.entry.map(|entry| entry.value))
}

fn scan_of(id: &str, keys: &str) -> v1::ScanRequest {
    let consistency = v1::Consistency::Snapshot.into();
    v1::ScanRequest { range: prefix(keys), consistency, snapshot: id.to_owned(), ..Default::default() }
}

async fn keys(kv: &mut Kv, request: v1::ScanRequest) -> Result<Vec<Bytes>, Status> {
    let mut pages = kv.scan(with_deadline(request)).await?.into_inner();
    let mut keys = Vec::new();
    while let Some(page) = pages.message().await? {
        keys.extend(page.entries.into_iter().map(|entry| entry.key));
    }
    Ok(keys)
}

fn coordinator(id: &str) -> u64 {
    id.parse::<SnapshotId>().unwrap().cut.coordinator.0
}

#[track_caller]
fn assert_lost(status: Status) {
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    assert_eq!(kv_proto::status::from_details(status.details()).unwrap().kind(), v1::ErrorKind::HistoryLost);
    assert!(status.message().contains("open a new snapshot"), "{status}");
}

#[track_caller]
fn assert_invalid(status: Status, cause: &str) {
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert!(status.message().contains(cause), "{status}");
}

/// Waits until all read snapshots are closed, and every node has released the state that it retained for them. Also
/// checks that no snapshot was closed by the idle timeout.
async fn until_closed(cluster: &TestCluster) {
    for node in cluster.nodes() {
        for sample in ["kv_snapshots_open", "kv_snapshot_cuts_pinned", "kv_snapshots_lost_total{reason=\"idle\"}"] {
            until(async || metric(cluster, node, sample).await == 0.0).await;
        }
    }
}

#[tokio::test]
async fn every_node_reads_a_snapshot_as_it_was_until_it_is_closed() {
    let (cluster, client) = cluster(3, 4, |config| config.replication = 1).await;
    for (opener, range) in [(1, "k/"), (2, "l/"), (1, "{tag}k/"), (2, "{tag}l/")] {
        let all = fill(&client, range, 40, 1).await;
        let id = &open(&mut node(&cluster, opener).await, range).await.unwrap();
        client.delete(all[3].clone()).await.unwrap();
        client.put(all[4].clone(), "later").await.unwrap();
        client.put(format!("{range}new"), "later").await.unwrap();

        for reader in cluster.nodes() {
            let kv = &mut node(&cluster, reader).await;
            assert_eq!(keys(kv, scan_of(id, range)).await.unwrap(), all);
            let back = v1::ScanRequest { reverse: true, after: all[5].clone(), limit: Some(3), ..scan_of(id, range) };
            assert!(keys(kv, back).await.unwrap().iter().eq(all[2..5].iter().rev()));
            assert_eq!(get(kv, id, all[4].clone()).await.unwrap().unwrap(), [7][..]);
            assert_eq!(get(kv, id, format!("{range}new")).await.unwrap(), None);
            assert_eq!(call(kv, id, Action::Renew(true)).await.unwrap().id, *id);
        }

        for closer in cluster.nodes() {
            let kv = &mut node(&cluster, closer).await;
            call(kv, id, Action::Close(true)).await.unwrap();
            assert_lost(keys(kv, scan_of(id, range)).await.unwrap_err());
            assert_lost(get(kv, id, all[4].clone()).await.unwrap_err());
            assert_lost(call(kv, id, Action::Renew(true)).await.unwrap_err());
        }
    }
    until_closed(&cluster).await;
}

#[tokio::test]
async fn a_scan_closes_its_own_snapshot_at_its_end_and_when_it_is_cancelled() {
    let (cluster, client) = cluster(1, 2, |_| {}).await;
    let all = fill(&client, "k/", 80, 100_000).await;
    let endpoint = Endpoint::try_from(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    let mut slow = KvClient::new(endpoint.initial_stream_window_size(65_535).connect().await.unwrap());
    let cancelled = slow.scan(with_deadline(scan_of("", "k/"))).await.unwrap();
    let mut pages = slow.scan(with_deadline(scan_of("", "k/"))).await.unwrap().into_inner();
    until(async || metric(&cluster, 1, "kv_snapshots_open").await == 2.0).await;
    until(async || metric(&cluster, 1, "kv_write_hold_seconds_count{cause=\"snapshot\"}").await >= 2.0).await;

    drop(cancelled);
    client.delete(all[79].clone()).await.unwrap();
    let mut found = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        found.extend(page.entries.into_iter().map(|entry| entry.key));
    }
    assert_eq!(found, all);
    until_closed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_scan_keeps_its_snapshot_while_its_stream_is_full() {
    let (cluster, client) = cluster(1, 2, |_| {}).await;
    let all = fill(&client, "k/", 80, 100_000).await;
    let endpoint = Endpoint::try_from(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    let mut slow = KvClient::new(endpoint.initial_stream_window_size(65_535).connect().await.unwrap());
    let _forgotten = slow.scan(scan_of("", "k/")).await.unwrap();
    let mut pages = slow.scan(scan_of("", "k/")).await.unwrap().into_inner();

    // Open a later snapshot and never renew it. Its expiry shows that the one-minute idle timeout has passed.
    open(&mut node(&cluster, 1).await, "k/").await.unwrap();
    tokio::time::sleep(Duration::from_micros(IDLE_MICROS_MAX)).await;
    until(async || metric(&cluster, 1, "kv_snapshots_lost_total{reason=\"idle\"}").await >= 1.0).await;

    let mut found = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        found.extend(page.entries.into_iter().map(|entry| entry.key));
    }
    assert_eq!(found, all);

    // Once the snapshot limit is reached, the abandoned scan's snapshot is evicted.
    let kv = &mut node(&cluster, 1).await;
    for _ in 0..64 {
        until(async || open(kv, "{tag}").await).await;
    }
    until(async || metric(&cluster, 1, "kv_snapshots_lost_total{reason=\"fairness\"}").await == 1.0).await;
}

#[tokio::test]
async fn bad_requests_are_refused_with_their_cause() {
    let (cluster, _) = cluster(1, 2, |_| {}).await;
    let kv = &mut node(&cluster, 1).await;
    let id = open(kv, "k/").await.unwrap();
    let id = id.as_str();

    let page = v1::PageRequest { arc: Some(v1::Arc::default()), count_max: 1, bytes_max: 1, ..Default::default() };
    for (id, action, cause) in [
        (id, Action::Open(v1::KeyRange::default()), "leave the id out"),
        ("", Action::Open(prefix(&"k".repeat(5_000)).unwrap()), "5000 bytes"),
        ("", Action::Renew(true), "48 hexadecimal digits"),
        (&id[1..], Action::Close(true), "48 hexadecimal digits"),
        (id, Action::Close(false), "no action"),
        (id, Action::Get(Bytes::new()), "empty"),
        (id, Action::Get("k0".into()), "outside the snapshot's range"),
        (id, Action::Page(v1::PageRequest { consistency: 3, ..page.clone() }), "leave consistency"),
        (id, Action::Page(page), "call Scan"),
    ] {
        assert_invalid(call(kv, id, action).await.unwrap_err(), cause);
    }

    for (request, cause) in [
        (scan_of("seven", "k/"), "48 hexadecimal digits"),
        (scan_of(id, "k"), "outside the snapshot's range"),
        (v1::ScanRequest { consistency: 0, ..scan_of(id, "k/") }, "set both"),
        (v1::ScanRequest { consistency: v1::Consistency::Stale.into(), ..scan_of(id, "k/") }, "set both"),
        (v1::ScanRequest { age_ms_max: 5, ..scan_of(id, "k/") }, "age_ms_max"),
    ] {
        assert_invalid(keys(kv, request).await.unwrap_err(), cause);
    }
    let plain = v1::GetRequest { key: "k/1".into(), consistency: v1::Consistency::Snapshot.into(), age_ms_max: 0 };
    assert_invalid(kv.get(plain).await.unwrap_err(), "only a scan");

    for unknown in ["0".repeat(48), "f".repeat(48), format!("{}{:016}", &id[..32], 0)] {
        assert_lost(keys(kv, scan_of(&unknown, "k/")).await.unwrap_err());
    }
    let no_keys = v1::ScanRequest { after: "z".into(), ..scan_of("", "k/") };
    assert!(keys(kv, no_keys).await.unwrap().is_empty());
    assert_eq!(get(kv, id, "k/1").await.unwrap(), None, "no refusal has ended the snapshot");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_snapshot_is_read_past_a_cut_link_and_is_lost_with_any_of_its_nodes() {
    let (mut cluster, client) = cluster(3, 6, |config| config.replication = 1).await;
    let all = fill(&client, "k/", 30, 1).await;
    let id = &open(&mut node(&cluster, 1).await, "k/").await.unwrap();
    let coordinator = coordinator(id);
    let reader = coordinator % 3 + 1;
    let third = reader % 3 + 1;
    let kv = &mut node(&cluster, reader).await;

    cluster.partition(&[reader], &[coordinator]).unwrap();
    assert_eq!(keys(kv, scan_of(id, "k/")).await.unwrap(), all);
    cluster.heal();

    cluster.kill(third).unwrap();
    assert_lost(keys(kv, scan_of(id, "k/")).await.unwrap_err());
    until(async || {
        let mut opening = tonic::Request::new(scan_of("", "k/"));
        opening.set_timeout(Duration::from_secs(3));
        let refusal = kv.scan(opening).await.unwrap_err();
        if refusal.message().contains("a shard has no leader") { Ok(()) } else { Err(refusal) }
    })
    .await;
    cluster.restart(third).unwrap();
    cluster.ready().await.unwrap();
    assert_lost(keys(kv, scan_of(id, "k/")).await.unwrap_err());

    cluster.kill(coordinator).unwrap();
    assert_lost(call(kv, id, Action::Renew(true)).await.unwrap_err());
}

#[tokio::test]
async fn a_snapshot_reads_files_that_compactions_deleted() {
    let (cluster, client) = cluster(1, 1, |config| config.settings.checkpoint_ticks = 2).await;
    let old = random_value("old", 12_000);
    client.put("k", old.clone()).await.unwrap();
    until(async || !data_files(&cluster, 1).is_empty()).await;
    until(async || metric(&cluster, 1, "kv_shard_table_bytes{shard=\"1\"}").await == 0.0).await;
    let kv = &mut node(&cluster, 1).await;
    let id = &open(kv, "").await.unwrap();

    let on_disk = "kv_snapshot_pinned_bytes{place=\"disk\"}";
    until(async || {
        client.put("k", random_value("new", 500_000)).await.unwrap();
        call(kv, id, Action::Renew(true)).await.unwrap();
        metric(&cluster, 1, on_disk).await >= 12_000.0
    })
    .await;
    assert!(get(kv, id, "k").await.unwrap().unwrap() == old);

    call(kv, id, Action::Close(true)).await.unwrap();
    until(async || metric(&cluster, 1, on_disk).await == 0.0).await;
}
