//! Takes the readings for the node's vitals.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::shared::Shared;

/// Reads the metrics once a second.
pub(crate) async fn sample_rates(shared: Arc<Shared>) {
    loop {
        shared.vitals.record_second(&shared.metrics, Instant::now());
        sleep(Duration::from_secs(1)).await;
    }
}

/// Reads the sizes of the replicas once in each of the core's minutes.
pub(crate) async fn sample_sizes(shared: Arc<Shared>, minute: Duration) {
    loop {
        sleep(minute).await;
        // A node that catches up grows faster than its cluster.
        let report = shared.inbox.report(&shared.stop).await.ok().filter(|report| report.ready);
        if let Some((report, map)) = report.zip(shared.view.map()) {
            shared.vitals.record_sizes(report.shards(), map.map(), Instant::now());
        }
    }
}
