//! Tests calls whose futures are dropped or no longer polled.

use std::time::Duration;

use kv_client::{Bytes, Client, ErrorKind, Outcome};
use kv_core::router::NODE_PAUSE_MICROS_MAX;
use kv_proto::v1;
use kv_server::testing::until;
use tokio::time::{sleep, timeout};

use super::{builder_with_long_deadline, park, write_past_session_window};
use crate::fake::{Cluster, WriteFault};

/// Returns a client that already has an open stream to node 1, and a session with the shard that owns the keys tagged
/// `{a}`.
async fn warmed_up_client(cluster: &Cluster) -> Client {
    let client = builder_with_long_deadline(&cluster.url()).connect().await.unwrap();
    client.put("{a}", "v").await.unwrap();
    client
}

#[tokio::test]
async fn an_unpolled_write_runs_once_and_blocks_no_other() {
    let refusal = v1::ErrorDetail { kind: v1::ErrorKind::NoQuorum.into(), ..Default::default() };
    for plan in [None, Some(WriteFault::ApplyThenBreak), Some(WriteFault::Refuse(refusal)), Some(WriteFault::Silence)] {
        let cluster = Cluster::start(1);
        let client = warmed_up_client(&cluster).await;
        cluster.store.lock().write_faults.extend(plan);

        let parked = park(client.put("{a}parked", "v").if_absent());
        write_past_session_window(&client, "{a}").await;
        let entry = client.get("{a}parked").await.unwrap().unwrap();
        assert_eq!(parked.await.unwrap().revision, Some(entry.revision));
    }
}

#[tokio::test]
async fn an_unpolled_write_ends_at_its_deadline() {
    let cluster = Cluster::start(1);
    let client = warmed_up_client(&cluster).await;
    cluster.store.lock().write_faults.push_back(WriteFault::Silence);

    let parked = park(client.put("{a}parked", "v").deadline(Duration::from_millis(400)));
    until(async || cluster.store.lock().write_faults.is_empty()).await;
    write_past_session_window(&client, "{a}").await;
    let error = parked.await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::Unknown));
}

#[tokio::test]
async fn the_unpolled_first_call_of_a_lazy_client_keeps_running() {
    let cluster = Cluster::start(1);
    let client = builder_with_long_deadline(&cluster.url()).connect_lazy().unwrap();
    let _parked = park(client.put("a", "v"));
    until(async || client.get("a").await.unwrap()).await;
}

#[tokio::test]
async fn calls_inside_a_short_timeout_leave_a_frozen_node() {
    let cluster = Cluster::start(3);
    let client = warmed_up_client(&cluster).await;
    cluster.store.lock().frozen.insert(1);
    cluster.store.lock().leaders = (0..=3).map(|shard| (shard, 2)).collect();

    // The frozen node still responds to pings, so its connection never breaks.
    for _ in 0..100 {
        if let Ok(result) = timeout(Duration::from_millis(100), client.put("{a}", "v")).await {
            result.unwrap();
            return;
        }
    }
    panic!("all calls went to the frozen node");
}

#[tokio::test]
async fn rare_calls_with_little_time_leave_a_frozen_node() {
    let cluster = Cluster::start(3);
    let client = warmed_up_client(&cluster).await;
    cluster.store.lock().frozen.insert(1);
    cluster.store.lock().leaders = (0..=3).map(|shard| (shard, 2)).collect();

    // Space the calls so that each starts after the maximum backoff for a failed node has expired.
    for _ in 0..20 {
        if client.get("{a}").deadline(Duration::from_millis(300)).await.is_ok() {
            return;
        }
        sleep(Duration::from_micros(NODE_PAUSE_MICROS_MAX)).await;
    }
    panic!("all calls went to the frozen node");
}

#[tokio::test]
async fn a_dropped_write_frees_its_value_and_is_never_sent() {
    let cluster = Cluster::start(1);
    cluster.store.lock().outstanding_max = 1;
    let client = warmed_up_client(&cluster).await;
    cluster.store.lock().frozen.insert(1);
    let _fills_the_stream = park(client.get("a"));

    // The first write is dropped during its first attempt, and the second during a retry.
    let value = Bytes::from(vec![7; 1_000]);
    for millis in [10, 1_300] {
        timeout(Duration::from_millis(millis), client.put("{a}dropped", value.clone())).await.unwrap_err();
        assert!(value.is_unique());
    }

    cluster.store.lock().frozen.clear();
    client.put("{a}", "v").await.unwrap();
    assert_eq!(cluster.store.lock().stamps().last(), Some(&(1, 4, 4)));
    assert_eq!(client.get("{a}dropped").await.unwrap(), None);
}
