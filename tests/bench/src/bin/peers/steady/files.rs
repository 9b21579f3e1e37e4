//! Inspects a store's data files to find their total size, and to infer compactions from their names.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufReader},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// A point-in-time listing of all files under a directory.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// Total disk space allocated to the files, in bytes.
    pub(super) bytes: u64,
    paths: BTreeSet<PathBuf>,
}

impl Listing {
    pub(super) fn of(directory: &Path) -> Self {
        let mut listing = Self::default();
        listing.add_directory(directory);
        listing
    }

    fn add_directory(&mut self, directory: &Path) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                self.add_directory(&entry.path());
            } else {
                self.bytes += metadata.blocks() * 512;
                self.paths.insert(entry.path());
            }
        }
    }

    /// Counts the major compactions since the earlier directory listing `before`, by counting new base files. Each
    /// major compaction of a kv shard creates one, and so does each rewrite of Valkey's append-only file. A file that
    /// was both created and deleted between the two listings is missed.
    pub(super) fn base_merges_since(&self, before: &Self) -> usize {
        let names = self.paths.difference(&before.paths).map(|path| name(path));
        names.filter(|name| is_numbered(name, "base-") || name.ends_with(".base.rdb")).count()
    }

    /// Checks whether kv is still writing a checkpoint file. CPU usage does not reveal this while the write is waiting
    /// for the disk.
    pub(super) fn has_unfinished_checkpoint(&self) -> bool {
        let mut unfinished = self.paths.iter().filter_map(|path| name(path).strip_suffix(".new"));
        unfinished.any(|name| is_numbered(name, "base-") || is_numbered(name, "delta-"))
    }

    /// Reads kv's checkpoint files, etcd's database and NATS's message blocks into the page cache. Some virtual
    /// machines evict idle pages even when memory is free, so without this the benchmark would favour whichever system
    /// rewrote its files most recently.
    pub(super) fn read_data(&self) -> io::Result<()> {
        let is_data = |name: &str| {
            is_numbered(name, "base-") || is_numbered(name, "delta-") || name == "db" || name.ends_with(".blk")
        };
        for path in self.paths.iter().filter(|path| is_data(name(path))) {
            io::copy(&mut BufReader::with_capacity(256 << 10, File::open(path)?), &mut io::sink())?;
        }
        Ok(())
    }
}

fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn is_numbered(name: &str, prefix: &str) -> bool {
    name.strip_prefix(prefix).is_some_and(|index| index.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_new_base_is_a_base_merge() {
        let listing = |paths: &str| Listing { bytes: 0, paths: paths.split(' ').map(PathBuf::from).collect() };
        let before = listing("a/base-1 a/delta-2 b/base-1 b/delta-2 b/delta-3 b/delta-4");
        let after = listing("a/base-2 a/delta-3 b/base-1 b/delta-4 b/delta-5 b/base-5.new");

        assert_eq!(after.base_merges_since(&before), 1);
    }
}
