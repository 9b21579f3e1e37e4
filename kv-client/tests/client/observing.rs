//! Tests what an application can observe about its client: spans, debug events and the readiness check.

use std::assert_matches;
use std::{fs, time::Duration};

use futures_util::FutureExt;
use kv_client::{
    Client, Consistency, ErrorKind, Transaction,
    admin::Rights,
    testing::{Failure, MemoryKv},
};
use kv_proto::v1;
use kv_server::testing::{TestCluster, until};
use tempfile::NamedTempFile;
use tracing::{
    Dispatch, Instrument,
    subscriber::{DefaultGuard, NoSubscriber},
};
use tracing_subscriber::fmt::format::FmtSpan;

use crate::fake;

/// Deadline for calls that must succeed.
const LONG: Duration = Duration::from_mins(1);
/// Deadline for calls that can't succeed.
const SHORT: Duration = Duration::from_secs(2);

/// Captures what the current thread logs with the filter `kv_client=debug`.
struct Log {
    file: NamedTempFile,
    _default: DefaultGuard,
    /// With only one subscriber, `tracing` lets another test's thread disable a span for all threads.
    _second: Dispatch,
}

impl Log {
    fn capture() -> Self {
        let second = Dispatch::new(NoSubscriber::new());
        let file = NamedTempFile::new().unwrap();
        let format = tracing_subscriber::fmt().with_span_events(FmtSpan::CLOSE).with_ansi(false);
        let subscriber =
            format.with_env_filter("kv_client=debug,application=debug").with_writer(file.reopen().unwrap());
        Self { file, _default: tracing::subscriber::set_default(subscriber.finish()), _second: second }
    }

    fn text(&self) -> String {
        fs::read_to_string(self.file.path()).unwrap()
    }

    /// Waits for a line that contains all of `pieces`. The connection's task may close a span after the call returns.
    async fn expect(&self, pieces: &[&str]) {
        until(async || {
            let text = self.text();
            let is_logged = text.lines().any(|line| pieces.iter().all(|piece| line.contains(piece)));
            if is_logged { Ok(()) } else { Err(format!("{pieces:?} is not in {text}")) }
        })
        .await;
    }
}

async fn connect(url: &str) -> Client {
    Client::builder().url(url).unwrap().deadline(LONG).connect().await.unwrap()
}

#[tokio::test]
async fn a_frozen_node_and_a_timed_out_write_are_logged() {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 1).await.unwrap();
    let log = Log::capture();
    let client = connect(&cluster.url()).await;
    client.put("hidden", "hidden").await.unwrap();
    log.expect(&["connected to a node node=1 address="]).await;
    log.expect(&[r#"kv{operation="put" shard=1 node=1 attempts="#, "close"]).await;
    assert!(!log.text().contains("error="), "{}", log.text());

    cluster.faults(1).unwrap().pause();
    client.put("hidden", "hidden").deadline(SHORT).await.unwrap_err();
    cluster.faults(1).unwrap().resume();

    log.expect(&[r#"kv{operation="put"}"#, "an attempt failed shard=1 node=1 attempt=1 reason=NoResponse"]).await;
    log.expect(&["shard=1 node=1 attempts=", "a call failed", "error=Timeout outcome=Unknown"]).await;
    log.expect(&["error=Timeout outcome=Unknown}", "close"]).await;
    assert!(!log.text().contains("hidden"), "{}", log.text());
}

#[tokio::test]
async fn a_failover_logs_the_lost_connection_and_the_new_leader() {
    let mut cluster = fake::Cluster::start(2);
    let log = Log::capture();
    // A lazy client runs its first call in another task, which must still record on the call's span.
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(LONG).connect_lazy().unwrap();
    client.get("hidden").await.unwrap();
    log.expect(&[r#"kv{operation="get" shard="#, "node=1 attempts="]).await;
    assert!(!log.text().contains("new leader"), "{}", log.text());

    cluster.store.lock().leaders = (0..=3).map(|shard| (shard, 2)).collect();
    cluster.kill(1);
    client.get("hidden").await.unwrap();
    log.expect(&["a connection failed or closed node=1"]).await;
    log.expect(&["a shard has a new leader", "node=2 previous=1"]).await;
    log.expect(&[r#"kv{operation="get" shard="#, "node=2 attempts=", "close"]).await;
    assert!(!log.text().contains("node=2 attempts=1}"), "{}", log.text());
}

#[tokio::test]
async fn a_cancelled_write_is_logged_with_an_unknown_outcome() {
    let cluster = fake::Cluster::start(1);
    let log = Log::capture();
    let client = connect(&cluster.url()).await;
    assert!(client.put("a", "1").into_future().now_or_never().is_none());
    log.expect(&["a call failed", "error=Cancelled outcome=Unknown"]).await;
}

#[tokio::test]
async fn failed_calls_log_no_keys_or_values_even_if_their_errors_quote_them() {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 2).await.unwrap();
    for client in [connect(&cluster.url()).await, MemoryKv::new().client()] {
        let log = Log::capture();
        client.put("hidden", "hidden").await.unwrap();
        client.put("hidden", "hidden").if_absent().return_previous().await.unwrap_err();
        client.increment("hidden", 1).await.unwrap_err();
        let error = client.transact(Transaction::new().require_absent("hidden").put("hidden2", "hidden")).await;
        assert!(error.unwrap_err().to_string().contains("hidden"));
        client.scan_prefix("hidden").await.unwrap();
        client.ready().prefix("hidden").await.unwrap();

        log.expect(&["a call failed", r#"operation="put" error=Conflict outcome=NotApplied"#]).await;
        log.expect(&["a call failed", r#"operation="increment" error=Invalid"#]).await;
        assert!(!log.text().contains("hidden"), "{}", log.text());
    }
}

#[tokio::test]
async fn the_message_of_a_node_is_not_logged() {
    let cluster = fake::Cluster::start(1);
    let log = Log::capture();
    let refusal =
        v1::ErrorDetail { kind: v1::ErrorKind::Invalid.into(), message: "hidden is bad".into(), ..Default::default() };
    cluster.store.lock().write_faults.push_back(fake::WriteFault::Refuse(refusal));
    let error = connect(&cluster.url()).await.put("hidden", "1").await.unwrap_err();
    assert!(error.to_string().contains("hidden"), "{error}");

    log.expect(&["an attempt failed", "reason=Invalid"]).await;
    log.expect(&["a call failed", "error=Invalid"]).await;
    assert!(!log.text().contains("hidden"), "{}", log.text());
}

#[tokio::test]
async fn a_request_without_a_span_leaves_the_span_of_the_application_alone() {
    let cluster = fake::Cluster::start(2);
    let log = Log::capture();
    let client = connect(&cluster.url()).await;
    let span = tracing::debug_span!(target: "application", "request", attempts = tracing::field::Empty);
    let transfer = client.admin().transfer_leadership(kv_client::ShardId(1), kv_client::NodeId(2)).into_future();
    transfer.instrument(span).await.unwrap();
    log.expect(&["request: ", "close"]).await;
}

#[tokio::test]
async fn ready_fails_without_a_quorum_although_status_succeeds() {
    let mut cluster = TestCluster::start_with(3, None, |config| config.shards = 3).await.unwrap();
    // Neither the client's default consistency nor its near-cache may hide the outage.
    let builder = Client::builder().url(&cluster.url()).unwrap().deadline(LONG);
    let client = builder.consistency(Consistency::Bounded(LONG)).near_cache("", 1 << 20).connect().await.unwrap();
    client.ready().await.unwrap();

    // Every node is up and reachable, and the leaders don't know yet that they are isolated.
    cluster.partition(&[1], &[2, 3]).unwrap();
    cluster.partition(&[2], &[3]).unwrap();
    let error = client.ready().deadline(SHORT).await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout, "{error:?}");
    assert!((1..=3).any(|shard| error.to_string().starts_with(&format!("shard {shard} is not ready: "))), "{error}");
    client.status().await.unwrap();

    cluster.heal();
    cluster.kill(3).unwrap();
    client.ready().await.unwrap();
    cluster.kill(2).unwrap();
    client.ready().deadline(SHORT).await.unwrap_err();
}

#[tokio::test]
async fn ready_names_the_one_shard_that_is_down() {
    let mut cluster =
        TestCluster::start_with(3, None, |config| (config.shards, config.replication) = (3, 1)).await.unwrap();
    let client = connect(&cluster.url()).await;
    client.ready().await.unwrap();

    let shards = client.status().await.unwrap().shards;
    let node_of = |shard: &kv_client::ShardStatus| shard.replicas[0].node.0;
    let data_shards = || shards.iter().filter(|shard| shard.shard.0 != 0);
    let victim = data_shards().map(node_of).next_back().unwrap();
    cluster.kill(victim).unwrap();

    // The deadline leaves the healthy shards enough time to respond.
    let error = client.ready().deadline(2 * SHORT).await.unwrap_err().to_string();
    let mut lost = data_shards().filter(|shard| node_of(shard) == victim);
    assert!(lost.any(|shard| error.starts_with(&format!("shard {} is not ready", shard.shard))), "{error}");
}

#[tokio::test]
async fn ready_needs_only_permission_to_read_its_prefix() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 3).await.unwrap();
    let admin = connect(&cluster.url()).await.admin();
    let user = admin.add_user("shop", Rights::default().read("shop/")).await.unwrap();
    let url = cluster.url();
    let builder = Client::builder().url(url.split_once("&cert=").unwrap().0).unwrap().deadline(LONG);
    let client = builder.token(user.token.reveal()).connect().await.unwrap();

    client.ready().prefix("shop/").await.unwrap();
    client.ready().prefix("shop/{ada}/").await.unwrap();
    let error = client.ready().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    assert!(error.to_string().contains("needs a prefix"), "{error}");
}

#[tokio::test]
async fn ready_reports_the_failures_of_an_in_memory_store_and_writes_nothing() {
    let kv = MemoryKv::new();
    kv.fail(Failure::new(ErrorKind::Internal).writes().always());
    kv.client().ready().await.unwrap();

    kv.fail(Failure::new(ErrorKind::Unavailable));
    let error = kv.client().ready().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().starts_with("shard 1 is not ready"), "{error}");
}

#[test]
#[cfg(feature = "blocking")]
fn the_blocking_client_checks_readiness() {
    let kv = MemoryKv::new();
    let client = kv_client::blocking::Client::new(kv.client()).unwrap();
    client.ready().unwrap();
    kv.fail(Failure::new(ErrorKind::Unavailable));
    assert_eq!(client.ready().unwrap_err().kind(), ErrorKind::Unavailable);
}
