//! What the worker knows of one replica's files, so that it reads no directory between two loads.

use super::{ChainFile, set_directory};
use crate::{
    checkpoint::format::Kind,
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
    /// Bytes of the users' entries in that state.
    pub(crate) data_bytes: u64,
    /// The newest checkpoint that is known to be confirmed by a majority; 0 for none.
    pub(crate) confirmed: LogIndex,
    /// The newest checkpoint whose records are all in the tree.
    pub(crate) inserted: LogIndex,
    /// Whether the tree has been verified, and is kept up to date with the files.
    pub(crate) is_loaded: bool,
    /// Whether the last attempt to load from this set failed.
    pub(crate) has_failed: bool,
}

impl ReplicaFiles {
    pub(crate) fn directory(&self, replica: ReplicaId) -> String {
        set_directory(replica, self.set)
    }

    /// The files of the newest confirmed checkpoint; empty if it is not among the files.
    pub(crate) fn confirmed_files(&self) -> &[ChainFile] {
        let newest = self.files.iter().position(|file| file.index == self.confirmed);
        newest.map_or(&[], |newest| &self.files[..=newest])
    }

    /// Checks the rules of a chain in debug builds, after each change of it.
    pub(crate) fn assert_chain(&self) {
        let is_base = |(at, file): (usize, &ChainFile)| (at == 0) == (file.kind == Kind::Base);
        debug_assert!(self.files.iter().enumerate().all(is_base), "a chain is one base and deltas");
        debug_assert!(self.files.is_sorted_by(|a, b| a.index < b.index), "the indexes of a chain rise");
        debug_assert!(
            self.files.last().is_none_or(|newest| newest.index == self.footer.header.index),
            "the newest file holds the newest checkpoint"
        );
        debug_assert!(self.confirmed <= self.footer.header.index, "only a durable checkpoint is confirmed");
        debug_assert!(self.inserted <= self.footer.header.index, "the tree has no record that is in no file");
    }
}
