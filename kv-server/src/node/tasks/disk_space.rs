//! Watches the free space of the disk.

use std::{path::PathBuf, time::Duration};

use kv_client::text::shown_path;
use kv_core::io::Input;
use tokio::time::{MissedTickBehavior, interval};

use crate::{
    shared::inbox::{Event, Inbox},
    support::faults::Faults,
    telemetry::metrics::Metrics,
};

/// Interval of checks. The kernel knows the free space without accessing the disk.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reports the free space on the disk of the data directory to the node.
pub(crate) async fn watch_disk(data: PathBuf, inbox: &Inbox, metrics: &Metrics, faults: &Faults) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    // A failure is logged only the first time in a row.
    let mut is_told = true;
    loop {
        ticks.tick().await;
        match rustix::fs::statvfs(&data) {
            Ok(disk) => {
                is_told = true;
                metrics.disk_size(disk.f_blocks.saturating_mul(disk.f_frsize));
                let bytes = faults.disk_free(disk.f_bavail.saturating_mul(disk.f_frsize));
                inbox.push(Event::Input(Input::DiskFree { bytes }));
            }
            Err(error) => {
                if std::mem::take(&mut is_told) {
                    tracing::warn!(%error, path = %shown_path(&data), "the free space can't be determined");
                }
            }
        }
    }
}
