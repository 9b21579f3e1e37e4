//! Tests one client used from several Tokio runtimes, for example through a static shared by `#[tokio::test]`
//! functions.

use std::time::Duration;

use kv_client::{Consistency, Outcome, Revision};
use kv_server::testing::{TestCluster, until};
use tokio::{
    runtime::{Builder, Runtime},
    time::timeout,
};

use super::{TIMEOUT, builder_with_long_deadline, park};
use crate::fake::{Cluster, WriteFault};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn all_parts_of_a_client_keep_working_in_the_next_runtime() {
    let cluster = runtime().block_on(TestCluster::start_with(1, None, |config| config.shards = 1)).unwrap();
    let client = builder_with_long_deadline(&cluster.url()).near_cache("cached", 1 << 20).connect_lazy().unwrap();
    for round in 1..=3 {
        runtime().block_on(async {
            let mut map = client.watched_map("count").await.unwrap();
            assert_eq!(client.increment("count", 1).await.unwrap(), round);
            map.changed().await.unwrap();
            client.lock("lock").await.unwrap().release().await.unwrap();
            client.snapshot(..).await.unwrap().close().await.unwrap();

            let hits = client.near_cache_statistics().hits;
            until(async || {
                client.get("cached").consistency(Consistency::Bounded(Duration::from_secs(1))).await.unwrap();
                client.near_cache_statistics().hits > hits
            })
            .await;
        });
    }
}

#[test]
fn a_write_keeps_its_stamp_when_the_runtime_of_its_link_ends() {
    let cluster = Cluster::start(1);
    let first = runtime();
    let second = runtime();
    let client = first.block_on(builder_with_long_deadline(&cluster.url()).connect()).unwrap();
    first.block_on(client.put("a", "1").into_future()).unwrap();

    cluster.store.lock().write_faults.push_back(WriteFault::Silence);
    let put = {
        let _within = second.enter();
        park(client.put("a", "2"))
    };
    first.block_on(until(async || cluster.store.lock().write_faults.is_empty()));
    drop(first);

    assert_eq!(second.block_on(put).unwrap().revision, Some(Revision(2)));
    let mut stamps = cluster.store.lock().stamps();
    stamps.dedup();
    assert_eq!(stamps, [(1, 1, 1), (1, 2, 2)]);
}

#[test]
fn a_client_leaves_a_runtime_that_nobody_runs() {
    let cluster = Cluster::start(1);
    let idle = runtime();
    let client = idle.block_on(builder_with_long_deadline(&cluster.url()).connect()).unwrap();
    idle.block_on(client.put("a", "1").into_future()).unwrap();
    assert_eq!(runtime().block_on(client.put("a", "2").into_future()).unwrap().revision, Some(Revision(2)));
}

#[test]
fn a_call_that_outlives_its_own_runtime_names_the_cause() {
    let cluster = Cluster::start(1);
    let client = builder_with_long_deadline(&cluster.url()).connect_lazy().unwrap();
    let put = {
        let first = runtime();
        let _within = first.enter();
        park(client.put("a", "1"))
    };
    let error = runtime().block_on(put).unwrap_err();
    assert!(error.to_string().contains("runtime"), "{error}");
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[test]
fn a_search_or_a_session_that_an_idle_runtime_has_begun_blocks_no_other() {
    let cluster = Cluster::start(1);
    let abandon_a_put = |client: &kv_client::Client| {
        let idle = runtime();
        let put = client.put("a", "1").deadline(2 * TIMEOUT);
        idle.block_on(async { timeout(Duration::from_millis(300), put).await.unwrap_err() });
        idle
    };

    let client = builder_with_long_deadline(&cluster.url()).connect_lazy().unwrap();
    let map = std::mem::take(&mut cluster.store.lock().map);
    let _searches = abandon_a_put(&client);
    cluster.store.lock().map = map;
    let busy = runtime();
    busy.block_on(client.get("a").into_future()).unwrap();

    let _opens_a_session = abandon_a_put(&client);
    busy.block_on(client.put("a", "2").into_future()).unwrap();
}

#[test]
fn a_snapshot_does_not_need_the_runtime_that_has_connected() {
    let cluster = runtime().block_on(TestCluster::start_with(1, None, |config| config.shards = 1)).unwrap();
    let idle = runtime();
    let client = idle.block_on(builder_with_long_deadline(&cluster.url()).connect()).unwrap();
    runtime().block_on(async {
        let snapshot = timeout(TIMEOUT, client.snapshot(..)).await.unwrap().unwrap();
        assert_eq!(snapshot.get("a").await.unwrap(), None);
    });
}
