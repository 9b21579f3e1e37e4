//! Follows the files of one node: their size, and the checkpoints and merges that their names reveal.
//!
//! Names work for every release of kv, and for Valkey. The counts are lower bounds, because a file can come and go
//! between two listings.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use kv_bench::{
    kind::Kind,
    results::{BASE_MERGES, CHECKPOINTS, SMALL_MERGES},
};

/// The shards of a new cluster of kv.
const SHARDS: usize = 12;

/// The files below a directory at one moment.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The space that they take on the disk.
    pub(super) bytes: u64,
    bases: BTreeSet<PathBuf>,
    deltas: BTreeSet<PathBuf>,
}

impl Listing {
    /// Lists a directory on another thread, so that the load does not wait.
    pub(super) async fn of(directory: &Path) -> Result<Self, String> {
        let directory = directory.to_owned();
        let list = move || {
            let mut listing = Self::default();
            listing.add_directory(&directory);
            listing
        };
        tokio::task::spawn_blocking(list).await.map_err(|error| error.to_string())
    }

    fn add_directory(&mut self, directory: &Path) {
        // The server removes files meanwhile, so errors are expected.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                self.add_directory(&entry.path());
            } else {
                self.add_file(entry.path(), metadata.blocks() * 512);
            }
        }
    }

    fn add_file(&mut self, path: PathBuf, bytes: u64) {
        self.bytes += bytes;

        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_numbered = |prefix| name.strip_prefix(prefix).is_some_and(|index| index.parse::<u64>().is_ok());
        if is_numbered("base-") || name.ends_with(".base.rdb") {
            self.bases.insert(path);
        } else if is_numbered("delta-") {
            self.deltas.insert(path);
        }
    }
}

/// The work that a node has finished in the background.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Work {
    checkpoints: usize,
    small_merges: usize,
    /// For Valkey, the rewrites of its append-only file.
    base_merges: usize,
}

impl Work {
    /// Adds the work between two listings.
    pub(super) fn add(&mut self, before: &Listing, after: &Listing) {
        self.checkpoints += after.deltas.difference(&before.deltas).count();

        // Each replica has a directory. A small merge makes no new name: it only removes deltas.
        let rebased: BTreeSet<_> = after.bases.difference(&before.bases).map(|path| path.parent()).collect();
        let merged: BTreeSet<_> = before.deltas.difference(&after.deltas).map(|path| path.parent()).collect();
        self.base_merges += rebased.len();
        self.small_merges += merged.difference(&rebased).count();
    }

    /// Whether the node has rewritten about all its data. etcd updates its file in place, and has no such cycle.
    pub(super) fn is_whole_cycle(&self, kind: Kind, puts_per_key: f64) -> bool {
        match kind {
            Kind::Etcd => true,
            // A rewrite is due when the file has doubled. Fewer puts would carry more than their share of its cost.
            Kind::Valkey => self.base_merges > 0 && puts_per_key >= 1.0,
            _ => self.base_merges >= SHARDS,
        }
    }

    /// The counts that have a meaning for this system, by the names of their figures.
    pub(super) fn counts(&self, kind: Kind) -> Vec<(&'static str, usize)> {
        match kind {
            Kind::Etcd => Vec::new(),
            Kind::Valkey => vec![(BASE_MERGES, self.base_merges)],
            _ => vec![
                (CHECKPOINTS, self.checkpoints),
                (SMALL_MERGES, self.small_merges),
                (BASE_MERGES, self.base_merges),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(paths: &str) -> Listing {
        let mut listing = Listing::default();
        paths.split(' ').for_each(|path| listing.add_file(path.into(), 1));
        listing
    }

    #[test]
    fn names_tell_checkpoints_and_both_kinds_of_merge_apart() {
        let before = listing("a/base-1 a/delta-2 b/base-1 b/delta-2 b/delta-3 b/delta-4");
        let after = listing("a/base-2 a/delta-3 b/base-1 b/delta-4 b/delta-5 b/base-5.new");

        let mut work = Work::default();
        work.add(&before, &after);
        assert_eq!(work, Work { checkpoints: 2, small_merges: 1, base_merges: 1 });
    }
}
