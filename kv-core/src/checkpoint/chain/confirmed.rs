//! Remembers, across restarts, which of a replica's checkpoints are confirmed by a majority: as small files, named by
//! index and digest.
//!
//! Invariant: a checkpoint leaves the node, and log is given up, only if a confirmed checkpoint covers it and the note
//! of that one is durable. Without the note a restarted replica could give no checkpoint to a peer that lags until a
//! majority has agreed again, and that peer may be needed for every possible majority.
//!
//! A note is kept as long as its checkpoint can still be loaded. If the newest file turns out to be damaged at the next
//! start, the replica loads an older checkpoint, and that one must still be known as confirmed to be given to peers.

use crate::{
    model::types::{Digest, LogIndex},
    storage::disk::{DiskError, FileDisk},
};

/// Prefix of the notes' names.
const PREFIX: &str = "confirmed-";

/// The name of the note that confirms this checkpoint.
pub(crate) fn confirmed_name(index: LogIndex, digest: Digest) -> String {
    format!("{PREFIX}{index}-{:032x}", digest.0)
}

/// The checkpoint that a file name confirms, if it is the name of a note.
fn parse(name: &str) -> Option<(LogIndex, Digest)> {
    let (index, digest) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let said = (LogIndex(index.parse().ok()?), Digest(u128::from_str_radix(digest, 16).ok()?));
    // Only the exact spelling counts, because a note is later removed by the name that these numbers give.
    (confirmed_name(said.0, said.1) == name).then_some(said)
}

/// The checkpoints that a directory's notes confirm.
pub(crate) fn read_confirmed(files: &mut dyn FileDisk, directory: &str) -> Result<Vec<(LogIndex, Digest)>, DiskError> {
    Ok(files.list(directory)?.iter().filter_map(|name| parse(name)).collect())
}

/// Writes a durable note that a checkpoint is confirmed. Removes earlier notes whose checkpoints are gone.
pub(crate) fn record_confirmed(
    files: &mut dyn FileDisk,
    directory: &str,
    (index, digest): (LogIndex, Digest),
    is_here: impl Fn((LogIndex, Digest)) -> bool,
) -> Result<(), DiskError> {
    let earlier = read_confirmed(files, directory)?;

    let path = format!("{directory}/{}", confirmed_name(index, digest));
    files.write(&path, 0, b"1")?;
    files.sync(&path)?;
    files.sync_directory(directory)?;

    // Old notes go only after the new one is durable, so that a crash never leaves the replica without any.
    for (index, digest) in earlier.into_iter().filter(|note| *note != (index, digest) && !is_here(*note)) {
        files.remove(&format!("{directory}/{}", confirmed_name(index, digest)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_one_form() {
        let name = confirmed_name(LogIndex(7), Digest(0xab));
        assert_eq!(parse(&name), Some((LogIndex(7), Digest(0xab))));
        for name in ["confirmed-7-ab", "confirmed-07-000000000000000000000000000000ab", "confirmed-7", "base-7"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
