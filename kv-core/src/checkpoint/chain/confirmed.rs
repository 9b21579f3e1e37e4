//! Persists which of a replica's checkpoints were confirmed by a quorum. Each confirmation is a small marker file named
//! after the checkpoint's index and digest.
//!
//! Invariant: a checkpoint leaves the node, and the Raft log is truncated, only if a confirmed checkpoint covers it and
//! that checkpoint's marker is durable. Without the marker, a restarted replica could not send a checkpoint to a
//! lagging peer until a quorum agreed again, and every possible quorum may need that peer.
//!
//! A marker is kept for as long as its checkpoint can still be loaded. If the newest file turns out to be corrupt at
//! the next start, the replica loads an older checkpoint, which can be sent to peers only if it is still known to be
//! confirmed.

use crate::{
    model::types::{Digest, LogIndex},
    storage::disk::{DiskError, FileDisk},
};

/// File name prefix of confirmation markers.
const PREFIX: &str = "confirmed-";

/// Returns the name of the marker file that records a checkpoint as confirmed.
pub(crate) fn confirmed_name(index: LogIndex, digest: Digest) -> String {
    format!("{PREFIX}{index}-{:032x}", digest.0)
}

/// Parses the name of a marker file that records a checkpoint as confirmed, and returns the checkpoint's index and
/// digest. Returns `None` for any other file name.
fn parse(name: &str) -> Option<(LogIndex, Digest)> {
    let (index, digest) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let parsed = (LogIndex(index.parse().ok()?), Digest(u128::from_str_radix(digest, 16).ok()?));
    // Accept only the canonical spelling, because a marker is later removed by a name rebuilt from these numbers.
    (confirmed_name(parsed.0, parsed.1) == name).then_some(parsed)
}

/// Returns the index and digest of every checkpoint that has a confirmation marker in `directory`.
pub(crate) fn read_confirmed(files: &mut dyn FileDisk, directory: &str) -> Result<Vec<(LogIndex, Digest)>, DiskError> {
    Ok(files.list(directory)?.iter().filter_map(|name| parse(name)).collect())
}

/// Durably writes a marker file that records a checkpoint as confirmed. Then removes older markers whose checkpoints no
/// longer exist, according to `checkpoint_exists`.
pub(crate) fn record_confirmed(
    files: &mut dyn FileDisk,
    directory: &str,
    index: LogIndex,
    digest: Digest,
    checkpoint_exists: impl Fn((LogIndex, Digest)) -> bool,
) -> Result<(), DiskError> {
    let earlier = read_confirmed(files, directory)?;

    let path = format!("{directory}/{}", confirmed_name(index, digest));
    files.write(&path, 0, b"1")?;
    files.sync(&path)?;
    files.sync_directory(directory)?;

    // Remove old markers only after the new one is durable, so that a crash never leaves the replica without a marker.
    for (index, digest) in earlier.into_iter().filter(|note| *note != (index, digest) && !checkpoint_exists(*note)) {
        files.remove(&format!("{directory}/{}", confirmed_name(index, digest)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_marker_names_are_parsed() {
        let name = confirmed_name(LogIndex(7), Digest(0xab));
        assert_eq!(parse(&name), Some((LogIndex(7), Digest(0xab))));
        for name in ["confirmed-7-ab", "confirmed-07-000000000000000000000000000000ab", "confirmed-7", "base-7"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
