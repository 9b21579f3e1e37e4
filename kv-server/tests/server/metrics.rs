//! Tests how requests, read leases and connections affect a cluster's metrics.

use std::time::Duration;

use kv_client::NodeId;
use kv_proto::v1::{self, kv_client::KvClient};
use kv_server::{
    Config,
    testing::{TestCluster, until},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tonic::Code;

use crate::support::scrape;

/// Timeout for calls and waits. Only a failing test should reach it.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Scrapes all nodes and returns, for each prefix in `samples`, the cluster-wide sum of the matching samples.
async fn sums<const N: usize>(cluster: &TestCluster, samples: [&str; N]) -> [f64; N] {
    let mut texts = Vec::new();
    for node in cluster.nodes() {
        texts.push(scrape(cluster, node).await);
    }
    samples.map(|sample| {
        let lines = texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.strip_prefix(sample));
        let values: Vec<f64> = lines.map(|rest| rest.rsplit(' ').next().unwrap().parse().unwrap()).collect();
        assert!(values.len() >= texts.len(), "{sample} is not in all of {texts:?}");
        values.iter().sum()
    })
}

#[tokio::test]
async fn each_request_counts_once_whichever_node_is_asked() {
    let cluster = TestCluster::start(3).await.unwrap();
    cluster.ready().await.unwrap();

    let samples = [
        "kv_requests_total ",
        "kv_requests_failed_total{kind=\"Conflict\"}",
        "kv_requests_failed_total{kind=\"Invalid\"}",
        "kv_requests_failed_total",
        "kv_request_seconds_count{method=\"put\",outcome=\"conflict\"}",
        "kv_request_seconds_count{method=\"put\",outcome=\"ok\"}",
        "kv_request_seconds_count{method=\"open_session\",outcome=\"refused\"}",
        "kv_request_seconds_count",
    ];
    let before = sums(&cluster, samples).await;

    let put = |key: &str| v1::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() };
    for node in cluster.nodes() {
        let address = cluster.addresses(node).unwrap().client;
        let mut client = KvClient::connect(format!("http://{address}")).await.unwrap();
        client.put(put("k")).await.unwrap();
        let absent = v1::PutRequest { condition: Some(v1::put_request::Condition::IfAbsent(true)), ..put("k") };
        assert_eq!(client.put(absent).await.unwrap_err().code(), Code::FailedPrecondition);
        assert_eq!(client.put(put("")).await.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(
            client.open_session(v1::OpenSessionRequest::default()).await.unwrap_err().code(),
            Code::InvalidArgument
        );
    }

    let after = sums(&cluster, samples).await;
    let more: Vec<_> = after.iter().zip(before).map(|(after, before)| after - before).collect();
    assert_eq!(more, [12.0, 3.0, 6.0, 9.0, 3.0, 3.0, 3.0, 12.0], "of {samples:?}");
}

/// Checks that read leases serve reads both before and after a leader is partitioned. Here an election always takes
/// longer than a lease lasts, so this test can't detect a lease that is held too long. The simulator covers that case
/// (`sim --leases`).
#[tokio::test]
#[ignore = "slow"]
async fn leases_serve_reads_before_and_after_leaders_are_partitioned() {
    let with_leases = |config: &mut Config| {
        config.settings.read_lease = true;
        // A leadership transfer interrupted by a partition would leave its shard without leases until the next
        // election.
        config.settings.hand_over_ticks = 1_000_000;
    };
    let cluster = TestCluster::start_with(3, None, with_leases).await.unwrap();
    let client = cluster.client().await.unwrap();
    // On a busy machine a node may be classified as slow, which would also trigger leadership transfers.
    until(async || client.admin().set("slow-ms", "0").await).await;

    for node in cluster.nodes() {
        let [before] = sums(&cluster, ["kv_leased_reads_total "]).await;
        // A disk stall can still start a leadership transfer, so search for a key whose shard has a lease.
        let leased = async {
            let mut key = "k".to_owned();
            while sums(&cluster, ["kv_leased_reads_total "]).await == [before] {
                key = "k".repeat(key.len() % 8 + 1);
                for _ in 0..3 {
                    client.get(key.as_str()).deadline(TIMEOUT).await.unwrap();
                }
            }
            key
        };
        let key = tokio::time::timeout(TIMEOUT, leased).await.unwrap();

        let others: Vec<u64> = cluster.nodes().filter(|other| *other != node).collect();
        cluster.partition(&[node], &others).unwrap();
        client.put(key.as_str(), node.to_string()).deadline(TIMEOUT).await.unwrap();

        let mut cut_off =
            KvClient::connect(format!("http://{}", cluster.addresses(node).unwrap().client)).await.unwrap();
        let mut get = tonic::Request::new(v1::GetRequest { key: key.into(), ..Default::default() });
        get.set_timeout(Duration::from_millis(500));
        // The get may succeed, because the partition doesn't prevent the node from forwarding it.
        if let Ok(got) = cut_off.get(get).await {
            assert_eq!(got.into_inner().entry.unwrap().value, node.to_string());
        }

        cluster.heal();
    }
}

/// Runs a TCP proxy that forwards HTTP/2 connections to the address in `to`, and drops all other connections.
async fn proxy_for_http2(port: TcpListener, to: watch::Receiver<String>) {
    loop {
        let mut caller = port.accept().await.unwrap().0;
        let to = to.borrow().clone();
        tokio::spawn(async move {
            let mut first = [0];
            if caller.peek(&mut first).await? == 1 && first == *b"P" {
                tokio::io::copy_bidirectional(&mut caller, &mut TcpStream::connect(to).await?).await?;
            }
            std::io::Result::Ok(())
        });
    }
}

#[tokio::test]
async fn peers_send_frames_where_they_can_and_grpc_through_a_proxy_for_http2() {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (target, to) = watch::channel(String::new());
    let proxy = port.local_addr().unwrap().to_string();
    tokio::spawn(proxy_for_http2(port, to));
    let behind_proxy = |config: &mut Config| {
        target.send_replace(config.members.insert(NodeId(3), proxy.clone()).unwrap());
    };
    let mut cluster = TestCluster::start_with(3, None, behind_proxy).await.unwrap();
    let has_frames = async |node| !scrape(&cluster, node).await.contains("\nkv_peer_framed_connections_total 0\n");
    assert_eq!([has_frames(1).await, has_frames(2).await, has_frames(3).await], [true, true, false]);
    cluster.kill(1).unwrap();
    let client = cluster.client().await.unwrap();
    for bytes in [1, 1_000_000] {
        client.put("k", vec![7; bytes]).deadline(TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn the_manual_has_every_metric() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md")).unwrap();
    let cluster = TestCluster::start(3).await.unwrap();
    let text = scrape(&cluster, 1).await;
    let names: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert!(names.len() > 50, "{names:?}");
    let rows: String = page.lines().filter(|line| line.starts_with('|')).collect();
    for name in names {
        assert!(rows.contains(&format!("`{name}`")) || rows.contains(&format!("`{name}{{")), "{name}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn filters_answer_for_absent_keys_and_for_no_others_also_after_a_restart() {
    let mut cluster = TestCluster::start_with(1, None, |config| config.settings.checkpoint_ticks = 2).await.unwrap();
    let client = cluster.client().await.unwrap();
    for number in 0..20 {
        client.put(format!("present/{number}"), "v").await.unwrap();
    }

    let in_the_index = async {
        while sums(&cluster, ["kv_shard_table_bytes{"]).await != [0.0] {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(2), in_the_index).await.unwrap();

    for restarts in [false, true] {
        if restarts {
            cluster.kill(1).unwrap();
            cluster.restart(1).unwrap();
            cluster.ready().await.unwrap();
        }
        for number in 0..20 {
            assert!(client.get(format!("present/{number}")).await.unwrap().is_some());
        }

        let samples = ["kv_index_filter_skipped_total ", "kv_index_filter_bytes ", "kv_memory_index_filter_max_bytes "];
        let [before, ..] = sums(&cluster, samples).await;
        // A scrape may return the cached result of the previous scrape, so poll.
        let skipping = async {
            while sums(&cluster, samples).await[0] < before + 20.0 {
                assert!(client.get("absent").await.unwrap().is_none());
            }
        };
        tokio::time::timeout(Duration::from_mins(2), skipping).await.unwrap();

        let [_, bytes, bytes_max] = sums(&cluster, samples).await;
        assert!((20.0..bytes_max).contains(&bytes), "{bytes} of {bytes_max}");
    }
}
