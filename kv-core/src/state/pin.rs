//! Pins: point-in-time views of a shard's entries at one log index, which stay readable while the shard keeps applying
//! entries.
//!
//! A pin shares the memtables' records and the key index's files with its replica, and only copies the active
//! memtable's lookup structures. It is therefore cheap until checkpoints and compactions replace the data that it
//! shares. At that point it can be *narrowed*: it copies the records in its snapshots' key ranges, and releases the
//! memtables.
//!
//! Cloning the memtable instead would stall the event loop for milliseconds, and copy-on-write would only shift that
//! stall to the following puts.

use std::collections::BTreeSet;

use super::{
    ShardState,
    entries::{pages, writer},
    memtable::{
        FrozenMemtable,
        extract::RangeExtractor,
        tables::{Footprint, Memtables, RECORD_COST_BYTES, Tree},
    },
    record::codec::entry_key,
    transactions::{
        groups::committed_writes,
        locks::{Intent, KeyLock},
    },
};
use crate::{
    model::{
        command::{Lifetime, two_phase::LockId},
        range::{KeyRange, RangeSet},
        shard_map::Arc,
        types::{Entry, Key, LogIndex, LogTime, Position, ReplicaId, Revision},
    },
    routing::scan::{Page, PageRequest},
    storage::disk::StoreError,
};

/// A point-in-time view of a shard's entries at one log index.
#[derive(Clone, Debug)]
pub struct Pin {
    /// The id under which the key index retains the checkpoint files (the LSM tree) for this point-in-time view.
    tree: ReplicaId,
    pub(crate) arc: Arc,
    pub(crate) index: LogIndex,
    pub(crate) revision: Revision,
    /// The shard's TTL clock when this point-in-time view was created. Remaining TTLs are calculated from it.
    time: LogTime,
    memtables: Memtables,
    /// The memory that this point-in-time view used when it was created, or when it was last narrowed to fewer keys.
    footprint: Footprint,
    /// The partial copy of the key ranges that are still needed, while this point-in-time view is being narrowed to
    /// those ranges.
    extract: Option<RangeExtractor>,
    /// The write locks of transactions whose outcome is not known yet. Their keys must not be read.
    in_doubt: Vec<KeyLock>,
    /// The locks of committed transactions whose writes still have to be applied to this point-in-time view.
    committed: Vec<KeyLock>,
    /// The locks of the transactions that this shard had recorded as committed when this point-in-time view was
    /// created. A snapshot uses them to resolve locks whose outcome is unknown. Cleared once the view's own locks are
    /// resolved.
    pub(crate) commit_list: Vec<(Position, LockId)>,
}

impl ShardState {
    /// Creates a point-in-time view of the shard's entries. The caller must first pin the replica's checkpoint files,
    /// in the same event loop turn. `tree` is the id under which the files were pinned.
    pub(crate) fn pin(&mut self, tree: ReplicaId, arc: Arc, time: LogTime) -> Pin {
        let in_doubt: Vec<_> = self.locks().filter(|lock| lock.intent != Intent::Keep).cloned().collect();
        let mut footprint = self.footprint();
        footprint.copied_bytes += in_doubt.iter().map(KeyLock::bytes).sum::<usize>();
        Pin {
            tree,
            arc,
            index: self.header.index,
            revision: self.header.revision,
            time,
            memtables: self.memtables.pin(),
            footprint,
            extract: None,
            in_doubt,
            committed: Vec::new(),
            commit_list: self.commit_list().collect(),
        }
    }

    /// Returns the memory that a point-in-time view (a pin) of this state could keep alive.
    pub(crate) fn footprint(&self) -> Footprint {
        self.memtables.footprint()
    }

    /// Estimates the memory in bytes that a point-in-time view (a pin) would need if it only covered `keys`.
    pub(crate) fn bytes_needed_for(&self, keys: &RangeSet) -> usize {
        RangeExtractor::estimate(&self.memtables, keys)
    }

    /// Returns whether any key in `range` has a write lock. If so, a cross-shard transaction may have committed a write
    /// that this shard has not applied yet.
    pub(crate) fn is_in_doubt(&self, range: &KeyRange) -> bool {
        self.write_locks_within(range, Arc::RING).next().is_some()
    }
}

impl Pin {
    /// Returns the id under which the key index retains the checkpoint files (the LSM tree) for this point-in-time
    /// view.
    #[must_use]
    pub fn tree(&self) -> ReplicaId {
        self.tree
    }

    pub(crate) fn footprint(&self) -> Footprint {
        // Applying the writes of settled locks may have doubled the memtable's hash table.
        let copied_bytes = self.footprint.copied_bytes.max(self.memtables.footprint().copied_bytes);
        Footprint {
            copied_bytes: copied_bytes + self.extract.as_ref().map_or(0, RangeExtractor::bytes),
            ..self.footprint
        }
    }

    /// Estimates the memory in bytes that this point-in-time view would need if it only covered `keys`.
    pub(crate) fn bytes_needed_for(&self, keys: &RangeSet) -> usize {
        RangeExtractor::estimate(&self.memtables, keys) + self.lock_bytes()
    }

    /// Shrinks this point-in-time view to `keys`, by copying their records out of its memtables until `budget` (in
    /// bytes) runs out. Returns `None` if another call is needed, and the memtables that are no longer used once the
    /// copy is complete. After that, keys outside `keys` must not be read.
    pub(crate) fn narrow(&mut self, keys: &RangeSet, budget: &mut usize) -> Option<Vec<FrozenMemtable>> {
        self.extract.get_or_insert_with(|| RangeExtractor::new(&self.memtables));
        let extract = self.extract.take_if(|extract| extract.advance(&self.memtables, keys, budget))?;

        point!(PinNarrowed);
        self.committed.retain(|lock| keys.contains(lock.key.as_bytes()));
        self.footprint = Footprint { shared: [None; 2], copied_bytes: extract.bytes() + self.lock_bytes() };
        Some(extract.finish(&mut self.memtables))
    }

    fn lock_bytes(&self) -> usize {
        self.in_doubt.iter().chain(&self.committed).map(KeyLock::bytes).sum()
    }

    /// Returns the locks in this point-in-time view whose transaction outcome is unknown. Each lock id is paired with a
    /// hash ring position, which identifies the shard that decides the transaction. [`ShardState::commit_list`] uses
    /// the same format.
    pub(crate) fn locks(&self) -> impl Iterator<Item = (Position, LockId)> {
        self.in_doubt.iter().map(|lock| (lock.owner.primary, lock.id()))
    }

    /// Returns whether any key in `range` is locked by a transaction whose outcome is in doubt.
    pub(crate) fn is_in_doubt(&self, range: &KeyRange) -> bool {
        self.in_doubt.iter().any(|lock| range.contains(lock.key.as_bytes()))
    }

    /// Resolves all locks whose transaction outcome was unknown. `committed` lists the locks whose transactions had
    /// committed as of the snapshot. All other locks are dropped.
    pub(crate) fn settle(&mut self, committed: &BTreeSet<LockId>) {
        let locks = std::mem::take(&mut self.in_doubt);
        self.committed.extend(committed_writes(locks.iter(), |lock| committed.contains(&lock.id())));
        self.commit_list = Vec::new();
    }

    /// Returns whether writes of committed transactions still have to be applied to this point-in-time view. If so,
    /// they must be applied with [`Self::write_next_lock`] before any read.
    pub(crate) fn has_locks_to_write(&self) -> bool {
        !self.committed.is_empty()
    }

    /// Applies one pending write of a committed transaction to this point-in-time view, and returns the work done in
    /// bytes. If looking up the key fails, the view is left unchanged.
    pub(crate) fn write_next_lock(&mut self, tree: &Tree<'_>) -> Result<usize, StoreError> {
        let Some(lock) = self.committed.last() else { return Ok(0) };
        let mut cost = RECORD_COST_BYTES + lock.bytes();

        if let Intent::Put(value, lifetime) = &lock.intent {
            let keeps_ttl = *lifetime == Lifetime::Kept;
            let old = if keeps_ttl { writer::stored(&self.memtables, tree, &lock.key)? } else { None };
            cost += old.as_ref().map_or(0, |old| old.entry.value.as_bytes().len());

            let deadline = writer::deadline_of(*lifetime, old.and_then(|old| old.deadline), self.time);
            writer::store(&mut self.memtables, &lock.key, lock.revision, lock.revision, value, deadline);
        } else {
            self.memtables.active.set(&entry_key(&lock.key), None);
        }

        // Restart any copy in progress, because it may already have passed this key.
        self.extract = None;

        point!(PinSettledALock);
        self.committed.pop();
        Ok(cost)
    }

    /// Returns whether this point-in-time view's memtables are sorted, so that [`Self::page`] may be called.
    pub(crate) fn is_ordered(&mut self) -> bool {
        self.order(&mut 0)
    }

    /// Continues sorting this point-in-time view's memtables for scans, like [`ShardState::order`]. Returns whether
    /// they are fully sorted.
    pub(crate) fn order(&mut self, budget: &mut usize) -> bool {
        self.memtables.order(budget)
    }

    /// Looks up a key's entry in this point-in-time view, like [`ShardState::get`].
    pub(crate) fn get(&self, tree: &Tree<'_>, key: &Key) -> Result<Option<Entry>, StoreError> {
        Ok(writer::stored(&self.memtables, tree, key)?.map(|stored| stored.entry))
    }

    /// Reads a page of a scan from this point-in-time view, like [`ShardState::page`]. The request's hash range must
    /// start within the view's hash range.
    pub(crate) fn page(&self, tree: &Tree<'_>, request: &PageRequest) -> Result<(Page, usize), StoreError> {
        let arc = Arc { last: request.arc.last.min(self.arc.last), ..request.arc };
        pages::page(&self.memtables, tree, request, arc, self.time)
    }
}
