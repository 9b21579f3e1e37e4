//! Honours read lease promises across a restart with different settings. A promise is a voter's commitment not to help
//! elect another leader for a while.
//!
//! After a start, the core withholds its votes for its own promise duration. But the previous run may have made longer
//! promises, if `--read-lease` was removed or the election timeout was shortened since. Each run therefore records its
//! promise duration in the name of an empty file, and a run with a shorter duration first waits for the recorded one.

use std::{thread, time::Duration};

use kv_core::{
    disk::{DiskError, DiskErrorKind, FileDisk},
    settings::Settings,
};
use rustix::fs::OFlags;

use super::{DataPath, RealFiles};

/// Name prefix of the file that records the duration of this node's read lease promises. The rest of the name is that
/// duration in microseconds. A promise is the node's commitment to a leader not to help elect a different one.
pub(super) const PREFIX: &str = "promises-";

/// Waits, if necessary, until the read leases that this node granted before its restart have expired, so that it
/// doesn't help to elect another leader too early. Then records this run's lease promise duration on disk. If the disk
/// is too full for that, read leases are disabled for this run.
pub(crate) fn honor_lease_promises(directory: &DataPath, settings: &mut Settings) -> Result<(), DiskError> {
    let wait = |time| {
        tracing::info!(?time, "waiting for the read leases of the previous run to expire");
        thread::sleep(time);
    };
    match wait_for_previous_promises(directory, settings.promise_micros(), wait) {
        Err(error) if error.kind == DiskErrorKind::Full && settings.read_lease => {
            tracing::warn!(%error, "the node runs without read leases until its next start");
            settings.read_lease = false;
            wait_for_previous_promises(directory, 0, wait)
        }
        kept => kept,
    }
}

/// Calls `wait` if the node made longer read lease promises before its restart than it will make now
/// (`promise_micros`), so that the old promises can expire. Then records the new duration on disk.
fn wait_for_previous_promises(
    directory: &DataPath,
    promise_micros: u64,
    wait: impl FnOnce(Duration),
) -> Result<(), DiskError> {
    let mut files = RealFiles::at(directory.clone());
    let names = files.list("")?;
    let earlier: Vec<(&String, u64)> =
        names.iter().filter_map(|name| Some((name, name.strip_prefix(PREFIX)?.parse().ok()?))).collect();
    if let Some(longest) = earlier.iter().map(|(_, micros)| *micros).max().filter(|micros| *micros > promise_micros) {
        wait(Duration::from_micros(longest));
    }

    // Sync the new duration before the node makes any promise. Remove the old files last, so that a crash in between
    // only makes the next start wait again.
    if promise_micros > 0 {
        let path = directory.join(format!("{PREFIX}{promise_micros}"));
        path.open(OFlags::WRONLY | OFlags::CREATE).map_err(|error| path.error("make", &error))?;
        files.sync_directory("")?;
    }

    earlier.into_iter().filter(|(_, micros)| *micros != promise_micros).try_for_each(|(name, _)| files.remove(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_waits_once_for_promises_that_are_longer_than_its_own() {
        let directory = tempfile::tempdir().unwrap();
        for (promise_micros, expected) in [(0, 0), (300, 0), (300, 0), (600, 0), (300, 600), (0, 300), (0, 0)] {
            let mut waited = Duration::ZERO;
            wait_for_previous_promises(&directory.path().into(), promise_micros, |time| waited = time).unwrap();
            assert_eq!(waited, Duration::from_micros(expected), "with {promise_micros}");
        }
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }
}
