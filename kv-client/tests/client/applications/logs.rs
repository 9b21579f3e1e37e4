//! Tests that `Debug` output and tracing spans don't leak values or secrets into an application's logs.

use std::{fmt::Debug, fs};

use kv_client::{Transaction, testing::MemoryKv};
use tracing::{Dispatch, Level, subscriber::NoSubscriber};
use tracing_subscriber::fmt::format::FmtSpan;

use super::{builder_with_long_deadline, park};
use crate::fake::Cluster;

#[track_caller]
fn assert_no_secrets(handle: &dyn Debug) {
    let shown = format!("{handle:?}");
    assert!(!shown.contains("hidden"), "{shown}");
    assert!(shown.len() < 500, "{shown}");
}

#[tokio::test]
async fn client_debug_output_shows_neither_its_token_nor_calls_in_flight() {
    let cluster = Cluster::start(1);
    let builder = builder_with_long_deadline(&cluster.url()).token("kv_hidden");
    assert_no_secrets(&builder);
    let client = builder.connect().await.unwrap();
    client.put("a", "hidden").await.unwrap();

    let _queued = park(client.put("a", "hidden"));
    assert_no_secrets(&client);
    assert_no_secrets(&client.admin());
    assert_no_secrets(&client.topic("topic").publish("hidden"));
    assert_no_secrets(&client.put("a", "v").if_absent().return_previous().await.unwrap_err());
}

#[tokio::test]
async fn handles_show_no_values() {
    let kv = MemoryKv::new();
    let client = kv.client();
    let lock = client.lock("lock").value("hidden");
    assert_no_secrets(&lock);
    let guard = lock.await.unwrap();
    assert_no_secrets(&guard);

    let register = client.register("service", "hidden");
    assert_no_secrets(&register);
    assert_no_secrets(&register.await.unwrap());
    assert_no_secrets(&client.put("a", "hidden").fence(&guard));

    assert_no_secrets(&kv);
    assert_no_secrets(&client);
    assert_no_secrets(&client.put("a", "hidden"));
    assert_no_secrets(&client.transact(Transaction::new().fence(&guard).put("a", "hidden")));
    assert_no_secrets(&client.watched_map("lock").await.unwrap());
    assert_no_secrets(&client.snapshot(..).await.unwrap());

    let mut leaders = client.election("lock").observe().await.unwrap();
    leaders.next().await.unwrap().unwrap();
    assert_no_secrets(&leaders);

    let transaction = client.transaction(async |txn| {
        txn.get("lock").await?;
        assert_no_secrets(&txn);
        Ok(())
    });
    transaction.await.unwrap();
}

#[tokio::test]
async fn each_call_has_a_span_without_its_key_and_value() {
    // Register a second subscriber. With only one, `tracing` lets another test's thread disable a span for all threads.
    let _second = Dispatch::new(NoSubscriber::new());
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt().with_max_level(Level::DEBUG).with_span_events(FmtSpan::CLOSE).with_ansi(false);
    let _default = tracing::subscriber::set_default(log.with_writer(file.reopen().unwrap()).finish());

    let client = MemoryKv::new().client();
    client.put("hidden", "hidden").await.unwrap();
    client.get("hidden").await.unwrap();

    let log = fs::read_to_string(file.path()).unwrap();
    assert!(log.contains(r#"kv{operation="put"}"#), "{log}");
    assert!(log.contains(r#"kv{operation="get"}"#), "{log}");
    assert!(!log.contains("hidden"), "{log}");
}
