//! State that all tasks of the checkpoint thread share: the disks, and what is known of their content.

use std::collections::BTreeMap;

use super::scrub::Scrub;
use crate::{
    checkpoint::{
        chain::{
            compaction_policy::{CompactionDeferral, CompressionState, busy_deferral_factor},
            directory,
            hash_cache::LARGE_VALUE_FACTOR,
            replica_files::ReplicaFiles,
            set_directory, set_numbers,
        },
        format::{compression::COMPRESSED_BLOCK_BYTES, stored_index::StateSize},
        step::{SLICE_RECORDS_MAX, Slice, StepReport, TaskError},
        transfer::{offers::Offers, staging::Stagings},
    },
    model::types::{Digest, LogIndex, ReplicaId},
    state::record::Footer,
    storage::{
        disk::{DiskError, FileDisk},
        file_tree::FileTrees,
    },
};

/// Number of scrub slices, and so of seconds, after the last raw delta at which a node is at rest. That is longer than
/// the default time between two checkpoints of a shard.
const SCRUBS_BEFORE_REST: u32 = 90;

/// A state of a split child that was copied from its parent.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopiedState {
    /// The replica of the parent.
    pub(crate) from: ReplicaId,
    /// Its checkpoint from which the state was copied.
    pub(crate) source: (LogIndex, Digest),
    /// How often it was brought up to a newer checkpoint.
    pub(crate) catch_ups: u32,
    pub(crate) footer: Footer,
    pub(crate) size: StateSize,
}

/// The disks, and the known state of their content.
pub(crate) struct WorkerContext {
    /// Most records that one step handles: [`SLICE_RECORDS_MAX`], or fewer in simulations.
    pub(crate) slice_records_max: usize,
    /// Most bytes of records in a compressed block of new files; 0 for no compression.
    pub(crate) compressed_block_bytes: usize,
    /// The scrub slices that are left until the node is at rest.
    scrubs_before_rest: u32,
    /// The memory for indexes and caches.
    pub(crate) memory_bytes: u64,
    /// [`LARGE_VALUE_FACTOR`], or less in simulations.
    pub(crate) large_value_factor: usize,
    /// The size of all states, as of the last scrub slice.
    live_bytes: u64,

    pub(crate) files: Box<dyn FileDisk>,
    pub(crate) store: Box<dyn FileTrees>,
    pub(crate) replicas: BTreeMap<ReplicaId, ReplicaFiles>,
    pub(crate) offers: Offers,
    pub(crate) stagings: Stagings,
    pub(crate) scrubs: BTreeMap<ReplicaId, Scrub>,
    /// Bases of replicas of shards that are about to be split off.
    pub(crate) prepared: BTreeMap<ReplicaId, CopiedState>,
    /// First states of such replicas, until they are loaded.
    pub(crate) copied: BTreeMap<ReplicaId, CopiedState>,
}

impl WorkerContext {
    /// The newest checkpoint of a replica on which a receiver or a split child builds.
    pub(crate) fn pin(&self, replica: ReplicaId) -> Option<LogIndex> {
        let copied = self.prepared.values().filter(|base| base.from == replica).map(|base| base.source.0);
        self.offers.pins(replica).chain(copied).max()
    }

    /// The length of a replica's chain.
    pub(crate) fn file_count(&self, replica: ReplicaId) -> usize {
        self.replicas.get(&replica).map_or(0, |known| known.files.len())
    }

    /// Whether a replica serves from files that this process has not read yet.
    pub(crate) fn is_unverified(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|known| known.is_loaded && known.unverified.is_some())
    }

    pub(crate) fn compression_state(&self, free_bytes: u64) -> CompressionState {
        match (self.compressed_block_bytes, self.scrubs_before_rest) {
            (0, _) => CompressionState::Off,
            (_, 0) => CompressionState::AtRest { free_bytes },
            _ => CompressionState::UnderLoad,
        }
    }

    /// Notes that a delta was too large to be compressed.
    pub(crate) fn record_raw_delta(&mut self) {
        self.scrubs_before_rest = SCRUBS_BEFORE_REST;
    }

    /// Called with each scrub slice, as a measure of time.
    pub(crate) fn count_scrub(&mut self) {
        self.scrubs_before_rest = self.scrubs_before_rest.saturating_sub(1);

        self.live_bytes = self.replicas.values().map(|known| known.size().live_bytes).sum();
        if !self.has_memory_for_hashes() {
            self.replicas.values_mut().for_each(|known| known.hashes = None);
        }
    }

    /// Whether the data are smaller than the memory. The caches of hashes then take at most about a sixth of it, which
    /// the indexes of so little data don't need.
    pub(crate) fn has_memory_for_hashes(&self) -> bool {
        self.live_bytes < self.memory_bytes
    }

    pub(crate) fn compaction_deferral(&self, known: &ReplicaFiles, free_bytes: u64) -> CompactionDeferral {
        let is_busy = known.has_large_values && self.scrubs_before_rest > 0;
        CompactionDeferral { factor: busy_deferral_factor(self.live_bytes, self.memory_bytes, free_bytes), is_busy }
    }

    /// The bound for a new step.
    pub(crate) fn slice(&self) -> Slice {
        Slice::of(self.slice_records_max)
    }
}

impl WorkerContext {
    /// A context that knows no replica yet.
    pub(crate) fn new(files: Box<dyn FileDisk>, store: Box<dyn FileTrees>) -> Self {
        Self {
            slice_records_max: SLICE_RECORDS_MAX,
            compressed_block_bytes: COMPRESSED_BLOCK_BYTES,
            scrubs_before_rest: 0,
            memory_bytes: 0,
            large_value_factor: LARGE_VALUE_FACTOR,
            live_bytes: 0,
            files,
            store,
            replicas: BTreeMap::new(),
            offers: Offers::default(),
            stagings: Stagings::default(),
            scrubs: BTreeMap::new(),
            prepared: BTreeMap::new(),
            copied: BTreeMap::new(),
        }
    }

    /// Reads a slice of a replica, if its state is loaded. After an error the state counts as not loaded.
    ///
    /// # Errors
    /// The damage that was found.
    pub(crate) fn scrub(&mut self, replica: ReplicaId, step: &mut StepReport) -> Result<(), TaskError> {
        let Some(known) = self.replicas.get_mut(&replica).filter(|known| known.is_loaded) else {
            self.scrubs.remove(&replica);
            return Ok(());
        };

        let pass = self.scrubs.entry(replica).or_insert_with(|| Scrub::new(known));
        let end = pass.step((self.files.as_mut(), self.store.as_ref()), replica, known, step);

        // A pass ends with its last slice or its first error. The next pass lists the files anew.
        if !matches!(end, Ok(false)) {
            self.scrubs.remove(&replica);
        }
        point!(ScrubPassed if matches!(end, Ok(true)));
        end.map(drop).inspect_err(|_| {
            point!(ScrubFoundCorruption);
            known.is_loaded = false;
        })
    }

    /// Removes all sets of a replica's files. After a crash in between some sets are left, and the replica will find
    /// again that its state differs.
    pub(crate) fn remove_checkpoints(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        self.offers.drop_replica(replica);
        self.scrubs.remove(&replica);
        self.copied.remove(&replica);
        self.remove_tree(replica);

        let root = directory(replica);
        let names = self.files.list(&root)?;
        let numbers = set_numbers(&names);
        for number in &numbers {
            self.files.remove(&set_directory(replica, *number))?;
        }
        if !numbers.is_empty() {
            self.files.sync_directory(&root)?;
        }

        let set = numbers.last().copied().unwrap_or(0);
        self.replicas.insert(replica, ReplicaFiles { set, has_failed: true, ..ReplicaFiles::default() });
        Ok(())
    }

    /// Removes everything of a replica. A crash in between leaves a part, which the next start removes.
    pub(crate) fn destroy(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        point!(ReplicaDestroyed);
        self.offers.pin(replica, None);
        self.offers.drop_replica(replica);
        self.scrubs.remove(&replica);
        self.prepared.remove(&replica);
        self.copied.remove(&replica);
        self.stagings.drop_replica(replica);
        self.replicas.remove(&replica);
        self.remove_directory(replica)?;
        self.remove_tree(replica);
        Ok(())
    }

    /// Removes a tree, which keeps files open, and its stored indexes. After a failure the next start tries again.
    pub(crate) fn remove_tree(&self, replica: ReplicaId) {
        let _left = self.store.remove(replica);
        self.store.retain_indexes(replica, &|_| false);
    }

    /// Removes the directory of a replica for good, if it has one.
    pub(crate) fn remove_directory(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        let root = directory(replica);
        if self.files.list("")?.contains(&root) {
            self.files.remove(&root)?;
            self.files.sync_directory("")?;
        }
        Ok(())
    }
}
