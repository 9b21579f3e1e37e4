//! A replica's in-memory Raft log, which serves as the storage for raft-rs.
//!
//! It holds every retained entry after the log's truncation point, the boundary. The entries are also in the WAL, which
//! is only read at startup. Entries in this store may not be synced yet, and [`super::ready`] notifies Raft when they
//! are.

use std::{cell::Cell, collections::VecDeque};

use raft::{
    Error, GetEntriesContext, RaftState, StorageError,
    eraftpb::{Entry, Snapshot},
};

use super::convert::{configuration_to_raft, hard_state_to_raft, snapshot_to_raft};
use crate::{
    model::{
        configuration::Configuration,
        types::{LogIndex, ReplicaId, Term},
    },
    storage::log::{
        entry_data::EntryData,
        record::{Boundary, HardState},
    },
};

/// Approximate memory overhead of a log entry in bytes, excluding its data.
const ENTRY_BYTES: usize = 96;

/// In-memory Raft storage: the retained log entries and the hard state.
pub(crate) struct LogStore {
    hard_state: HardState,
    boundary: Boundary,
    entries: VecDeque<Entry>,
    data: EntryData,
    bytes: usize,
    /// Total bytes of entry data appended since the replica was opened.
    appended_bytes: u64,
    /// The newest confirmed checkpoint, which is sent as a snapshot to followers that are too far behind.
    checkpoint: Option<Boundary>,
    /// The initial Raft group configuration that is passed to raft-rs. It is the configuration as of the log index at
    /// which raft-rs resumes delivering committed entries.
    start: Configuration,
    /// Whether Raft requested a snapshot when no suitable checkpoint was available.
    snapshot_wanted: Cell<bool>,
}

impl LogStore {
    pub(crate) fn new(
        hard_state: HardState,
        boundary: Boundary,
        start: Configuration,
        entries: impl Iterator<Item = Entry>,
    ) -> Self {
        let mut store = Self {
            hard_state,
            boundary,
            start,
            entries: VecDeque::new(),
            data: EntryData::default(),
            bytes: 0,
            appended_bytes: 0,
            checkpoint: None,
            snapshot_wanted: Cell::new(false),
        };
        for entry in entries {
            store.push(entry);
        }
        store
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += ENTRY_BYTES + entry.data.len();
        self.entries.push_back(entry);
    }

    /// Appends contiguous entries to the log. Existing entries at or after the first new entry's index are removed
    /// first.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(
            self.boundary.index.0 < first.index && first.index <= self.last().0 + 1,
            "raft appends without a gap, above what was given up"
        );

        // A new leader may overwrite entries that were never committed. Remove the conflicting entry and all entries
        // after it.
        let kept = usize::try_from(first.index - self.boundary.index.0 - 1).expect("kept entries are in memory");
        point!(SuffixTruncated if self.entries.len() > kept);
        while self.entries.len() > kept {
            let removed = self.entries.pop_back().expect("there are more than kept");
            self.bytes -= ENTRY_BYTES + removed.data.len();
        }

        for mut entry in entries {
            assert_eq!(entry.index, self.last().0 + 1, "the log has no gaps");
            self.appended_bytes += entry.data.len() as u64;
            entry.data = self.data.keep(entry.data, self.bytes);
            self.push(entry);
        }
    }

    /// Discards the entries up to and including index `to`. Returns the log's new truncation point, or `None` if the
    /// log doesn't contain that index.
    pub(crate) fn compact(
        &mut self,
        to: LogIndex,
        configuration_at: impl FnOnce() -> Configuration,
    ) -> Option<Boundary> {
        if to <= self.boundary.index || to > self.last() {
            return None;
        }

        // The next append is matched against the boundary's term, so read that term before removing its entry.
        let term = self.term_at(to)?;
        while let Some(removed) = self.entries.pop_front_if(|entry| entry.index <= to.0) {
            self.bytes -= ENTRY_BYTES + removed.data.len();
        }
        debug_assert_eq!(
            self.bytes,
            self.entries.iter().map(|entry| ENTRY_BYTES + entry.data.len()).sum::<usize>(),
            "the bytes are those of the entries"
        );
        self.data = EntryData::default();
        self.boundary = Boundary { index: to, term, configuration: configuration_at() };
        Some(self.boundary.clone())
    }

    /// Replaces the entire log with an installed snapshot that ends at `boundary`.
    pub(crate) fn install(&mut self, boundary: Boundary) {
        self.entries.clear();
        self.data = EntryData::default();
        self.bytes = 0;

        // A snapshot only contains committed entries, so the commit index is at least the snapshot's index.
        self.hard_state.commit = self.hard_state.commit.max(boundary.index);
        self.boundary = boundary;
    }

    /// Returns whether Raft requested a snapshot when none was available. The flag stays set until
    /// [`Self::take_snapshot_wanted`] clears it.
    pub(crate) fn is_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.get()
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        let before = self.hard_state;
        assert!(before.term <= hard_state.term, "a term never falls");
        assert!(before.commit <= hard_state.commit, "a commit index never falls");
        assert!(
            before.term < hard_state.term || [ReplicaId(0), hard_state.vote].contains(&before.vote),
            "a replica votes once in a term"
        );
        self.hard_state = hard_state;
    }

    /// Returns the commit index stored in the hard state.
    pub(crate) fn commit(&self) -> LogIndex {
        self.hard_state.commit
    }

    pub(crate) fn set_checkpoint(&mut self, checkpoint: Boundary) {
        assert!(
            self.checkpoint.as_ref().is_none_or(|last| last.index < checkpoint.index),
            "confirmed checkpoints ascend"
        );
        self.checkpoint = Some(checkpoint);
    }

    /// Clears the confirmed checkpoint because it may be unreadable. It is then neither offered to followers nor used
    /// to truncate the log.
    pub(crate) fn clear_checkpoint(&mut self) {
        self.checkpoint = None;
    }

    pub(crate) fn checkpoint(&self) -> Option<&Boundary> {
        self.checkpoint.as_ref()
    }

    /// Returns and clears the flag that is set when Raft requests a snapshot and none is available.
    pub(crate) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.replace(false)
    }

    pub(crate) fn boundary(&self) -> &Boundary {
        &self.boundary
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Returns the total size in bytes of the retained entries up to and including `index`.
    pub(crate) fn bytes_up_to(&self, index: LogIndex) -> usize {
        let above = self.entries.iter().rev().take_while(|entry| entry.index > index.0);
        self.bytes - above.map(|entry| ENTRY_BYTES + entry.data.len()).sum::<usize>()
    }

    pub(crate) fn last(&self) -> LogIndex {
        LogIndex(self.entries.back().map_or(self.boundary.index.0, |entry| entry.index))
    }

    pub(crate) fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let at = index.0.checked_sub(self.boundary.index.0 + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Returns the term of the entry at `index`, or `None` if that is neither a retained entry nor the log's truncation
    /// point.
    pub(crate) fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.boundary.index {
            return Some(self.boundary.term);
        }
        self.entry(index).map(|entry| Term(entry.term))
    }

    /// Returns the index up to which the log must be truncated for the remaining entries to fit in `bytes_max` bytes.
    /// The search doesn't go beyond index `at_most`.
    pub(crate) fn index_with_bytes_above(&self, bytes_max: usize, at_most: LogIndex) -> LogIndex {
        let mut bytes = self.bytes;
        let mut index = self.boundary.index;
        for entry in &self.entries {
            if bytes <= bytes_max || entry.index > at_most.0 {
                break;
            }
            bytes -= ENTRY_BYTES + entry.data.len();
            index = LogIndex(entry.index);
        }
        index
    }
}

impl raft::Storage for LogStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState {
            hard_state: hard_state_to_raft(self.hard_state),
            conf_state: configuration_to_raft(&self.start),
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.boundary.index.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last().0 + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }

        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let mut found = Vec::new();
        for index in low..high {
            let Some(entry) = self.entry(LogIndex(index)) else { break };
            bytes += (ENTRY_BYTES + entry.data.len()) as u64;

            // Always return the first entry, whatever its size. Otherwise an entry larger than the limit could never be
            // sent or applied.
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.boundary.index.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        self.term_at(LogIndex(index)).map(|term| term.0).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.boundary.index.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().0)
    }

    /// Returns snapshot metadata for the newest confirmed checkpoint. The checkpoint's files are streamed separately.
    ///
    /// Invariant: a replica is only sent a snapshot whose configuration includes that replica. Raft would discard any
    /// other snapshot after all its files were sent, and start over.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let has_replica = |checkpoint: &Boundary| checkpoint.configuration.nodes.contains_key(&ReplicaId(to));
        // The follower continues with the log entries after the snapshot, so a checkpoint older than the log's
        // truncation point is useless to it.
        match &self.checkpoint {
            Some(checkpoint)
                if checkpoint.index.0 >= request_index
                    && checkpoint.index >= self.boundary.index
                    && has_replica(checkpoint) =>
            {
                Ok(snapshot_to_raft(checkpoint))
            }
            _ => {
                // Raft retries later. In the meantime, the flag triggers a new checkpoint.
                point!(SnapshotNotYet);
                self.snapshot_wanted.set(true);
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::NodeId;
    use raft::Storage as _;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: bytes::Bytes::from_static(b"0123456789"), ..Default::default() }
    }

    fn store(last: u64) -> LogStore {
        let boundary = Boundary { index: LogIndex(1), term: Term(1), ..Default::default() };
        LogStore::new(HardState::default(), boundary, Configuration::default(), (2..=last).map(|index| entry(index, 1)))
    }

    #[test]
    fn append_replaces_entries_at_or_above_its_index() {
        let mut store = store(6);
        store.append(vec![entry(4, 2)]);
        assert_eq!(store.last(), LogIndex(4));
        assert_eq!(store.term(4).unwrap(), 2);
        assert_eq!(store.term(3).unwrap(), 1);
        assert_eq!(store.bytes(), 3 * (ENTRY_BYTES + 10));
    }

    #[test]
    fn the_term_of_the_boundary_is_known_after_a_compaction() {
        let mut store = store(6);
        assert_eq!(store.compact(LogIndex(4), Default::default).unwrap().index, LogIndex(4));
        assert_eq!(store.term(4).unwrap(), 1);
        assert!(store.term(3).is_err());
        assert!(store.entries(4, 6, None, GetEntriesContext::empty(false)).is_err());
        assert_eq!(store.entries(5, 7, None, GetEntriesContext::empty(false)).unwrap().len(), 2);
        assert!(store.compact(LogIndex(7), Default::default).is_none());
    }

    #[test]
    fn the_size_limit_always_allows_at_least_one_entry() {
        let store = store(6);
        assert_eq!(store.entries(2, 7, 1, GetEntriesContext::empty(false)).unwrap().len(), 1);
        assert_eq!(store.entries(2, 7, 250, GetEntriesContext::empty(false)).unwrap().len(), 2);
    }

    #[test]
    fn a_snapshot_is_unavailable_without_a_recent_checkpoint() {
        let mut store = store(6);
        assert!(store.snapshot(3, 1).is_err());
        assert!(store.take_snapshot_wanted());
        let configuration = Configuration { nodes: [(ReplicaId(1), NodeId(1))].into(), ..Default::default() };
        store.set_checkpoint(Boundary { index: LogIndex(5), term: Term(1), configuration });
        assert_eq!(store.snapshot(3, 1).unwrap().get_metadata().index, 5);
        assert!(store.snapshot(3, 2).is_err(), "replica 2 was added later");
    }
}
