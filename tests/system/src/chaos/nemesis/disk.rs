//! A nemesis that fills a node's disk with a large file.
//!
//! *Limitations:* this can't exhaust inodes or quotas.

use std::{fs, path::Path, process::Command, time::Duration};

use crate::chaos::{
    machines::tools::{run, run_blocking},
    world::World,
};

/// The server's default disk reserve. A node rejects writes when it has less free space than this.
const RESERVE_BYTES: u64 = 256 * 1024 * 1024;
/// Tolerance when filling a disk: it counts as full if its free space is at most this many bytes above the target. The
/// file system needs some blocks for the filler file's metadata.
const SLACK_BYTES: u64 = 16 * 1024 * 1024;
/// How long the disk stays full, in milliseconds.
const FULL_MS: std::ops::Range<u64> = 3_000..10_000;

/// Fills a random node's disk for a while, either until free space is below the reserve or completely. Returns whether
/// the disk became full.
pub(super) async fn full(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(taken) = world.reserve_any(random) else { return Ok(false) };
    let disk = world.cluster.borrow().disk(taken.node).ok_or("the nodes don't have separate disks")?;
    let left = if random.bool() { RESERVE_BYTES / 2 } else { 0 };
    let filler = disk.directory().join("filler");
    let from = world.recorder.micros();

    if left == 0 {
        // A node that can't write at all is allowed to exit with an error.
        world.may_exit.borrow_mut().insert(taken.node);
    }
    let path = filler.clone();
    let directory = disk.directory().to_owned();
    let free = run_blocking(move || fill(&path, &directory, left)).await?;
    let is_full = free <= left + SLACK_BYTES;
    if is_full {
        world.hold(Duration::from_millis(random.u64(FULL_MS))).await;
    }

    let named = |error: std::io::Error| format!("{}: {error}", filler.display());
    fs::remove_file(&filler).map_err(named)?;
    // Sync the directory, otherwise a later power cut could bring the file back and leave the disk full.
    fs::File::open(disk.directory()).and_then(|directory| directory.sync_all()).map_err(named)?;

    let ended = world.cluster.borrow_mut().take_exit_status(taken.node);
    if world.cluster.borrow().process(taken.node).is_none() {
        world.cluster.borrow_mut().spawn(taken.node)?;
    }
    world.may_exit.borrow_mut().remove(&taken.node);

    let ended = ended.map_or_default(|status| format!("; it ended with {status}"));
    if is_full {
        world.record("disk-full", from, &[taken.node], format!("{free} bytes free{ended}"));
    }
    Ok(is_full)
}

fn free_bytes(directory: &Path) -> Result<u64, String> {
    let status = rustix::fs::statvfs(directory).map_err(|error| error.to_string())?;
    Ok(status.f_bavail * status.f_frsize)
}

/// Allocates the file at `path` so that about `left` bytes remain free on the disk mounted at `directory`. Returns the
/// actual number of free bytes.
fn fill(path: &Path, directory: &Path, left: u64) -> Result<u64, String> {
    let free = free_bytes(directory)?.saturating_sub(left);
    for bytes in [free, free.saturating_sub(1024 * 1024), free.saturating_sub(8 * 1024 * 1024)] {
        if bytes == 0 {
            continue;
        }
        match run(Command::new("fallocate").args(["-l", &bytes.to_string()]).arg(path)) {
            Ok(()) => break,
            Err(_) if left == 0 => {}
            Err(error) => return Err(error),
        }
    }
    // Create the file if it doesn't exist, so that the caller can always remove it.
    fs::File::options().create(true).append(true).open(path).map_err(|error| error.to_string())?;
    free_bytes(directory)
}
