//! Monitors free disk space.

use std::{io, time::Duration};

use kv_common::text::shown_path;
use kv_core::io::Input;
use rustix::fs::StatVfs;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::{
    disk::DataPath,
    shared::inbox::{Event, Inbox},
    support::faults::Faults,
    telemetry::metrics::Metrics,
};

/// Minimum interval between two checks of free disk space.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Ratio of free disk space to the interval between free space checks, in bytes per millisecond. A fuller disk is
/// checked more often, so that a node writing 1 GiB/s uses at most a quarter of the free space between two checks.
const FREE_BYTES_PER_MILLISECOND: u64 = 4 << 20;

/// A disk with fewer free inodes than this is treated as full. The remaining inodes are for the files that already
/// accepted writes will need.
const FREE_INODES_MIN: u64 = 64;

/// A timestamped measurement of free disk space.
#[derive(Clone, Copy)]
struct FreeSpaceSample {
    free_bytes: u64,
    at: Instant,
}

impl FreeSpaceSample {
    /// Returns whether this free space sample should be reported, given the `last` reported sample.
    ///
    /// A drop in free space is reported immediately, but an increase only one second after the last report. Without
    /// that delay, a node with a nearly full disk would alternate between rejecting and accepting puts on every check,
    /// and log each transition.
    fn is_due_after(self, last: Self) -> bool {
        self.free_bytes < last.free_bytes || self.at >= last.at + INTERVAL_MAX
    }
}

/// Periodically measures the free space on the data directory's disk and reports it to the core.
pub(crate) async fn watch_disk(data: &DataPath, inbox: &Inbox, metrics: &Metrics, faults: &Faults) {
    // Only the first of several consecutive failures is logged.
    let mut logs_next_failure = true;
    let mut last_report: Option<FreeSpaceSample> = None;
    let mut was_low_on_inodes = false;

    // The node must know its free space before it accepts its first write, so the first check blocks the event loop.
    let mut measured = data.disk_space();
    loop {
        match measured {
            Ok(disk) => {
                logs_next_failure = true;
                metrics.set_disk_size(disk.f_blocks.saturating_mul(disk.f_frsize));

                let low_on_inodes = is_low_on_inodes(disk.f_files, disk.f_favail);
                if low_on_inodes && !was_low_on_inodes {
                    tracing::warn!(
                        free_inodes = disk.f_favail,
                        path = %shown_path(data.display_path()),
                        "the disk has run out of inodes, and counts as full; remove files of other programs"
                    );
                }
                was_low_on_inodes = low_on_inodes;
                let bytes =
                    if low_on_inodes { 0 } else { faults.disk_free(disk.f_bavail.saturating_mul(disk.f_frsize)) };

                let report = FreeSpaceSample { free_bytes: bytes, at: Instant::now() };
                if last_report.is_none_or(|last| report.is_due_after(last)) {
                    inbox.push(Event::Input(Input::DiskFree { bytes }));
                    last_report = Some(report);
                }
                sleep(interval(bytes)).await;
            }
            Err(error) => {
                if std::mem::take(&mut logs_next_failure) {
                    tracing::warn!(%error, path = %shown_path(data.display_path()), "the free space can't be determined");
                }
                sleep(INTERVAL_MAX).await;
            }
        }
        measured = measure(data.clone()).await;
    }
}

/// Queries the file system's free space on a blocking thread. A network file system can take seconds to respond, which
/// would stall the event loop.
async fn measure(data: DataPath) -> io::Result<StatVfs> {
    spawn_blocking(move || data.disk_space()).await?
}

/// Returns whether the disk is about to run out of inodes. File systems without a fixed inode count, such as Btrfs,
/// report a `total` of 0 and never run out.
fn is_low_on_inodes(total: u64, free: u64) -> bool {
    total > 0 && free < FREE_INODES_MIN
}

/// Returns the delay until the next free space check. The delay shrinks as the disk fills, so that the node starts
/// rejecting writes before fast writers use up its reserved disk space. Running out of that space would stop the node.
fn interval(free_bytes: u64) -> Duration {
    Duration::from_millis(free_bytes / FREE_BYTES_PER_MILLISECOND).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_fast_writer_is_noticed_while_half_of_the_reserve_is_left() {
        for (reserve_bytes, bytes_per_second) in [(256 * MIB, 1024 * MIB), (32 * MIB, 400 * MIB)] {
            for first_free_bytes in (1..10_000).map(|mib| reserve_bytes + mib * MIB) {
                let mut free_bytes = first_free_bytes;
                while free_bytes >= reserve_bytes {
                    let written_bytes = bytes_per_second * interval(free_bytes).as_millis() as u64 / 1_000;
                    free_bytes = free_bytes.saturating_sub(written_bytes);
                }
                assert!(free_bytes >= reserve_bytes / 2, "{free_bytes} of {first_free_bytes} bytes are left");
            }
        }
    }

    #[test]
    fn a_drop_in_free_space_is_reported_immediately_and_a_rise_after_a_second() {
        let last = FreeSpaceSample { free_bytes: 100, at: Instant::now() };
        let is_due = |free_bytes, later| FreeSpaceSample { free_bytes, at: last.at + later }.is_due_after(last);

        assert!(is_due(99, INTERVAL_MIN));
        assert!(!is_due(100, INTERVAL_MIN));
        assert!(!is_due(101, INTERVAL_MIN));
        assert!(is_due(101, Duration::from_secs(1)));
    }

    #[test]
    fn only_a_disk_with_a_fixed_inode_count_can_run_out() {
        assert!(is_low_on_inodes(500, 63));
        assert!(!is_low_on_inodes(500, 64));
        assert!(!is_low_on_inodes(0, 0));
    }

    #[test]
    fn a_disk_with_much_free_space_is_checked_once_a_second() {
        assert_eq!(interval(4096 * MIB), Duration::from_secs(1));
        assert_eq!(interval(u64::MAX), Duration::from_secs(1));
    }
}
