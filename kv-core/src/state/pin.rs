//! A pin: a shard's entries at one index, which stay readable while the shard goes on.
//!
//! A pin shares the records of the memtables and the files of the key index with its replica. It copies only what finds
//! records in the active memtable. So it costs little until checkpoints and merges replace what it shares.
//! Then it can *narrow*: it copies the records of its snapshots' ranges, and lets the memtables go.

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
    transactions::locks::{Intent, KeyLock},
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

/// The entries of a shard at one index.
#[derive(Clone, Debug)]
pub struct Pin {
    /// Its id in the key index.
    tree: ReplicaId,
    pub(crate) arc: Arc,
    pub(crate) index: LogIndex,
    pub(crate) revision: Revision,
    /// Times to live count from here.
    time: LogTime,
    memtables: Memtables,
    /// The footprint when it was made, or narrowed.
    footprint: Footprint,
    /// The copy, while it narrows.
    extract: Option<RangeExtractor>,
    /// The locks with writes whose fate is not known. Their keys must not be read.
    in_doubt: Vec<KeyLock>,
    /// The locks of committed transactions whose writes are not in the memtables yet.
    committed: Vec<KeyLock>,
    /// The shard's commit list, until the pin is settled.
    pub(crate) commit_list: Vec<(Position, LockId)>,
}

impl ShardState {
    /// Pins the entries. The key index must have pinned the replica's tree as `tree`, in this turn.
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

    /// The memory that a pin of this state could keep.
    pub(crate) fn footprint(&self) -> Footprint {
        self.memtables.footprint()
    }

    /// The memory that a pin of these keys would need, about.
    pub(crate) fn bytes_needed_for(&self, keys: &RangeSet) -> usize {
        RangeExtractor::estimate(&self.memtables, keys)
    }

    /// Whether a transaction over shards may have written a key of this range, without this shard knowing.
    pub(crate) fn is_in_doubt(&self, range: &KeyRange) -> bool {
        self.locks_within(range, Arc::RING).any(|lock| lock.intent != Intent::Keep)
    }
}

impl Pin {
    /// Its id in the key index.
    #[must_use]
    pub fn tree(&self) -> ReplicaId {
        self.tree
    }

    pub(crate) fn footprint(&self) -> Footprint {
        // The writes of settled locks may have doubled the slots.
        let copied_bytes = self.footprint.copied_bytes.max(self.memtables.footprint().copied_bytes);
        Footprint {
            copied_bytes: copied_bytes + self.extract.as_ref().map_or(0, RangeExtractor::bytes),
            ..self.footprint
        }
    }

    /// The memory that it needs for these keys, about.
    pub(crate) fn bytes_needed_for(&self, keys: &RangeSet) -> usize {
        RangeExtractor::estimate(&self.memtables, keys) + self.lock_bytes()
    }

    /// Narrows to these keys, as far as the budget of bytes allows. At the end it returns the memtables that it has let
    /// go. No other key may be read from then on.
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

    /// The locks in doubt, as a commit list would name them.
    pub(crate) fn locks(&self) -> impl Iterator<Item = (Position, LockId)> {
        self.in_doubt.iter().map(|lock| (lock.owner.primary, lock.id()))
    }

    /// Whether a key of this range is in doubt.
    pub(crate) fn is_in_doubt(&self, range: &KeyRange) -> bool {
        self.in_doubt.iter().any(|lock| range.contains(lock.key.as_bytes()))
    }

    /// Ends all doubt: these locks were committed at the moment of the cut, and no others.
    pub(crate) fn settle(&mut self, committed: &BTreeSet<LockId>) {
        let locks = std::mem::take(&mut self.in_doubt);
        self.committed.extend(locks.into_iter().filter(|lock| committed.contains(&lock.id())));
        self.commit_list = Vec::new();
    }

    /// Whether [`Self::write_next_lock`] must be called before any read.
    pub(crate) fn has_locks_to_write(&self) -> bool {
        !self.committed.is_empty()
    }

    /// Does the write of one committed lock, and returns the bytes of work. A lookup that fails changes nothing.
    pub(crate) fn write_next_lock(&mut self, tree: &Tree<'_>) -> Result<usize, StoreError> {
        let Some(lock) = self.committed.last() else { return Ok(0) };
        let mut cost = RECORD_COST_BYTES + lock.bytes();

        if let Intent::Put(value, lifetime) = &lock.intent {
            let is_kept = *lifetime == Lifetime::Kept;
            let old = if is_kept { writer::stored(&self.memtables, tree, &lock.key)? } else { None };
            cost += old.as_ref().map_or(0, |old| old.entry.value.as_bytes().len());

            let deadline = writer::deadline_of(*lifetime, old.and_then(|old| old.deadline), self.time);
            writer::store(&mut self.memtables, &lock.key, lock.revision, value, deadline);
        } else {
            self.memtables.active.set(&entry_key(&lock.key), None);
        }

        // A copy that is under way may have passed this key.
        self.extract = None;

        point!(PinSettledALock);
        self.committed.pop();
        Ok(cost)
    }

    /// Whether [`Self::page`] may be called.
    pub(crate) fn is_ordered(&mut self) -> bool {
        self.order(&mut 0)
    }

    /// As [`ShardState::order`].
    pub(crate) fn order(&mut self, budget: &mut usize) -> bool {
        self.memtables.order(budget)
    }

    /// As [`ShardState::get`].
    pub(crate) fn get(&self, tree: &Tree<'_>, key: &Key) -> Result<Option<Entry>, StoreError> {
        Ok(writer::stored(&self.memtables, tree, key)?.map(|stored| stored.entry))
    }

    /// As [`ShardState::page`]. The request's arc must begin in the pin's.
    pub(crate) fn page(&self, tree: &Tree<'_>, request: &PageRequest) -> Result<(Page, usize), StoreError> {
        let arc = Arc { last: request.arc.last.min(self.arc.last), ..request.arc };
        pages::page(&self.memtables, tree, request, arc, self.time)
    }
}
