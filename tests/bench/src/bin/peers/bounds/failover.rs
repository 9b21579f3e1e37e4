//! Failover: the time from the kill of a leader to the next acknowledged put, on an otherwise idle cluster.
//!
//! A new put begins every few milliseconds while the earlier ones still wait. So the figure shows the cluster's election,
//! and not the timeout of a call that went to the dead leader.

use std::time::{Duration, Instant};

use kv_bench::kind::Kind;
use tokio::{task::JoinSet, time::sleep};

use super::{
    Run, in_time, millis,
    store::Store,
    table::{Bound, Table},
    value,
};
use crate::systems::NODES;

const KEY: &str = "failover/0000000";
/// Pause before the kill, in which the new cluster's heartbeats become regular.
const REST: Duration = Duration::from_secs(1);
/// Pause between the beginnings of two puts.
const PAUSE: Duration = Duration::from_millis(10);

/// One run, with one kill.
pub(super) async fn measure(run: &Run<'_>, table: &mut Table) -> Result<(), String> {
    let mut cluster = run.cluster(&[]).await?;
    sleep(REST).await;
    let leader = cluster.leader(KEY).await?;
    let store = match run.kind {
        Kind::Etcd => Store::Etcd(cluster.channel((leader + 1) % NODES).await?),
        _ => cluster.store().await?,
    };
    let before = store.put(KEY, value(0)).await?;
    let killed = Instant::now();
    cluster.system.kill(leader);
    let after = in_time("put after the kill", first_put(&store)).await?;
    let took = killed.elapsed();
    if after <= before {
        return Err(format!("the put after the kill has revision {after}, and the one before it {before}"));
    }
    table.row("kill of the leader to the next put, ms", 0, Bound::None).add(run.kind, millis(took));
    Ok(())
}

/// Begins puts until one succeeds, and returns its revision.
async fn first_put(store: &Store) -> Result<u64, String> {
    let mut puts = JoinSet::new();
    loop {
        tokio::select! {
            // The pause comes first, so that the killed process has ended before the first put.
            () = sleep(PAUSE) => {
                let store = store.clone();
                puts.spawn(async move { store.put(KEY, value(1)).await });
            }
            Some(ended) = puts.join_next() => {
                if let Ok(Ok(revision)) = ended {
                    return Ok(revision);
                }
            }
        }
    }
}
