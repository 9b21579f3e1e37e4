//! Tests that every membership change is logged, and that normal operation logs no warnings or errors.

use std::{
    fmt::{Debug, Write},
    sync::{Mutex, Once},
};

use kv_client::ShardId;
use kv_server::testing::until;
use tracing::{Event, Instrument, Level, Subscriber, field::Field};
use tracing_subscriber::{Layer, filter::LevelFilter, layer::Context, prelude::*, registry::LookupSpan};

use super::*;

/// Fragments of log warnings that a busy machine can cause, and that the test therefore ignores.
const SLOWNESS_WARNINGS: [&str; 3] = ["was slow", "the log's disk is unresponsive", "in time"];

/// The log lines captured from the nodes, as (span name, log level, text). Only nodes that were started inside a test's
/// tracing span are captured, and the span name identifies the test.
static LINES: Mutex<Vec<(&str, Level, String)>> = Mutex::new(Vec::new());

struct Recorder;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let root = context.event_scope(event).and_then(|scope| scope.from_root().next());
        let Some(test) = root.filter(|root| root.metadata().target() == module_path!()) else { return };
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| write!(line, "{field}={value:?} ").unwrap());
        if event.metadata().target().starts_with("kv_server") {
            LINES.lock().unwrap().push((test.name(), *event.metadata().level(), line));
        }
    }
}

fn record() {
    static BEGUN: Once = Once::new();
    BEGUN.call_once(|| tracing_subscriber::registry().with(Recorder.with_filter(LevelFilter::INFO)).init());
}

fn lines(test: &str, least: Level) -> Vec<String> {
    let all = LINES.lock().unwrap();
    all.iter().filter(|(name, level, _)| *name == test && *level <= least).map(|(.., line)| line.clone()).collect()
}

async fn until_logged(test: &str, words: &str) {
    until(async || lines(test, Level::INFO).iter().any(|line| line.contains(words))).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn joins_moves_splits_restarts_and_removals_are_logged_without_a_warning() {
    record();
    let work = async {
        let mut cluster = start(3, |_| {}).await;
        let client = client(&cluster).await;
        for key in 0..20 {
            client.put(key.to_string(), "value").await.unwrap();
        }

        assert_eq!(cluster.join().await.unwrap(), 4);
        until_logged("ordinary", "a node has its share of the replicas node=4").await;
        assert!(client.admin().split(ShardId(1)).wait(TIMEOUT).await.unwrap().is_done());
        restart(&mut cluster, 1).await;
        restart(&mut cluster, 4).await;
        let removal = client.admin().remove([kv_client::NodeId(2)]).allow_fewer_replicas();
        assert!(removal.wait(TIMEOUT).await.unwrap().is_done());
        timeout(TIMEOUT, cluster.server(2).unwrap().ended()).await.unwrap();

        for words in [
            "a node has joined the cluster node=4",
            "a split created a new shard shard=3",
            "a node was removed from the cluster node=2",
            "this node was removed from the cluster",
        ] {
            until_logged("ordinary", words).await;
        }

        for node in [1, 3, 4] {
            stop(&mut cluster, node).await;
        }
    };

    work.instrument(tracing::info_span!("ordinary")).await;
    let mut warnings = lines("ordinary", Level::WARN);
    warnings.retain(|line| !SLOWNESS_WARNINGS.iter().any(|words| line.contains(words)));
    assert!(warnings.is_empty(), "{warnings:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_declared_dead_is_a_warning() {
    record();
    let work = async {
        let mut cluster = start(4, |config| config.settings.silence_ticks = 20).await;
        // The cluster's level rises only while all its nodes run.
        assert!(client(&cluster).await.admin().split(ShardId(1)).wait(TIMEOUT).await.unwrap().is_done());
        cluster.kill(4).unwrap();
        let is_declared = |line: &String| line.contains("a node was declared dead") && line.contains("node=4");
        // Wait until node 4 is declared dead.
        until(async || lines("dead", Level::WARN).iter().any(is_declared)).await;
    };
    work.instrument(tracing::info_span!("dead")).await;
}
