//! What the worker knows of one replica's files, so that it reads no directory between two loads.

use super::{ChainFile, hash_cache::HashCache, set_directory};
use crate::{
    checkpoint::format::{FileKind, stored_index::StateSize},
    model::types::{LogIndex, ReplicaId},
    state::record::Footer,
};

/// The known files of a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaFiles {
    /// The number of the valid set; 0 if there is none yet.
    pub(crate) set: u64,
    /// Base and deltas, the oldest first; empty before the first checkpoint.
    pub(crate) files: Vec<ChainFile>,
    /// The footer of the newest checkpoint, or the initial state.
    pub(crate) footer: Footer,
    /// The newest checkpoint that is known to be confirmed by a majority; 0 for none.
    pub(crate) confirmed: LogIndex,
    /// The checkpoint that was loaded from stored indexes, until its files were read and have given their digest.
    pub(crate) unverified: Option<LogIndex>,
    /// Whether the tree reads these files, and no damage is known.
    pub(crate) is_loaded: bool,
    /// Whether the last attempt to load from this set failed.
    pub(crate) has_failed: bool,
    /// Absent while a checkpoint is being written, and if the node has no memory to spare.
    pub(crate) hashes: Option<HashCache>,
    /// Whether most bytes of the newest checkpoint are [long values](super::hash_cache::is_large_value).
    pub(crate) has_large_values: bool,
}

impl ReplicaFiles {
    pub(crate) fn directory(&self, replica: ReplicaId) -> String {
        set_directory(replica, self.set)
    }

    /// The size of the newest state.
    pub(crate) fn size(&self) -> StateSize {
        self.files.last().and_then(|newest| newest.size).unwrap_or_default()
    }

    /// The size of the newest confirmed state, or of the newest one if that is not known.
    pub(crate) fn confirmed_size(&self) -> StateSize {
        self.confirmed_files().last().and_then(|newest| newest.size).unwrap_or(self.size())
    }

    /// The files of the newest confirmed checkpoint; empty if it is not among the files.
    pub(crate) fn confirmed_files(&self) -> &[ChainFile] {
        let newest = self.files.iter().position(|file| file.index == self.confirmed);
        newest.map_or(&[], |newest| &self.files[..=newest])
    }

    /// Notes that all files up to a checkpoint were read, and have given its digest.
    pub(crate) fn record_verified(&mut self, index: LogIndex) {
        self.unverified.take_if(|loaded| *loaded <= index);
    }

    /// Checks the rules of a chain in debug builds, after each change of it.
    pub(crate) fn assert_chain(&self) {
        let is_base = |(at, file): (usize, &ChainFile)| (at == 0) == (file.kind == FileKind::Base);
        assert!(self.files.iter().enumerate().all(is_base), "a chain is one base and deltas");
        assert!(self.files.is_sorted_by(|a, b| a.index < b.index), "the indexes of a chain rise");
        assert!(
            self.files.last().is_none_or(|newest| newest.index == self.footer.header.index),
            "the newest file holds the newest checkpoint"
        );
        assert!(self.confirmed <= self.footer.header.index, "only a durable checkpoint is confirmed");
        debug_assert!(self.files.last().is_none_or(|newest| newest.size.is_some()), "the newest state has a size");
    }
}
