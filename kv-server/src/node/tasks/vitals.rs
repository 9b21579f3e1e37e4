//! Samples the node's vitals: the recent statistics used by the doctor and the web UI.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::shared::Shared;

/// Samples the node's metrics into its recent statistics once per second.
pub(crate) async fn sample_rates(shared: Arc<Shared>) {
    loop {
        shared.vitals.record_second(&shared.metrics, Instant::now());
        sleep(Duration::from_secs(1)).await;
    }
}

/// Periodically samples the sizes of the node's replicas, to estimate how fast the data grows. `minute` is the sampling
/// interval. It equals the node's failure detection interval, which is normally one minute.
pub(crate) async fn sample_sizes(shared: Arc<Shared>, minute: Duration) {
    loop {
        sleep(minute).await;
        // Skip samples while the node is not ready: a node that is catching up grows faster than its cluster.
        let report = shared.inbox.report(&shared.stop).await.ok().filter(|report| report.ready);
        if let Some((report, map)) = report.zip(shared.view.map()) {
            shared.vitals.record_sizes(report.shards(), map.map(), Instant::now());
        }
    }
}
