//! A program that uses all that `kv_client` gained in release 0.1.5: `close`, two fields of the status, and the failures
//! of a load. That it compiles is the test; it also runs.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::{collections::BTreeMap, time::Duration};

use kv_client::{
    Client, NodeId, Result, blocking,
    load::{Kv, Load, Plan},
    testing::{Fault, MemoryKv},
};
use kv_server::testing::TestCluster;

const WAIT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Applications move these between tasks.
fn sent<T: Send>(value: T) -> T {
    value
}

#[tokio::test]
async fn a_client_of_0_1_5_waits_for_its_releases() -> Result<()> {
    let kv = MemoryKv::new();
    let client = kv.client();
    drop(client.lock("lock").ttl(HOUR).await?);
    sent(client.close()).await?;
    assert_eq!(kv.client().get("lock").await?, None);
    Ok(())
}

#[test]
fn a_blocking_client_of_0_1_5_closes() -> Result<()> {
    blocking::Client::new(MemoryKv::new().client())?.close()
}

#[tokio::test]
async fn a_load_of_0_1_5_counts_its_failures() {
    let kv = MemoryKv::new();
    kv.fail_next(Fault::LoseRequest);
    let mut load = Load::start(vec![Kv::from(kv.client())], Plan { count: Some(10), ..Plan::default() }).unwrap();
    load.until_counted().await;

    let failures: BTreeMap<String, u64> = load.failures();
    assert_eq!(failures.values().sum::<u64>(), 1);
}

#[tokio::test]
async fn the_status_has_the_fields_of_0_1_5() -> Result<()> {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 1).await.unwrap();
    let client = Client::builder().url(&cluster.url())?.deadline(WAIT).connect().await?;
    let detail = client.detailed_status().await?;
    assert!(!detail.layout.nodes[0].lacks_files);
    assert_eq!(detail.nodes[&NodeId(1)].snapshots, Some(0_usize));
    Ok(())
}
