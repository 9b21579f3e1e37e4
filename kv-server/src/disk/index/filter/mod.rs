//! Bloom filters of the users' keys, so that the lookup of an absent key does not reach the engine.
//!
//! The filter of a tree consists of [pieces]. Each is a Bloom filter of all keys in one range. Only the engine knows
//! about a key in a *gap* between them. Nothing is stored, so the trees of an index that was just opened are all gap.
//!
//! Invariant: a piece contains every key that the engine has in its range. A piece is made from a complete read of its
//! range, no write runs beside that read, and a write adds its keys to the pieces before the engine gets them.
//!
//! Pieces come from three sources:
//! - A reset leaves an empty tree, which one piece covers.
//! - Reads of ranges fill the gaps that they pass. The proof of a tree after a start reads all of it, and so does the
//!   scrub, so neither costs another read.
//! - A write that leaves a piece full, or half of its keys removed, reads that range again. This costs about two records
//!   for each key that comes or goes, whatever the size of the tree.
//!
//! Ranges and scans always go to the engine, so the proof and the scrub see what they would see without a filter. They
//! also check it: a key that its piece lacks is damage of the tree.
//!
//! A lookup never waits for a filter. While the checkpoint thread changes one, the engine answers.

mod pieces;
mod share;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Span},
    state::record::SPACE_ENTRIES,
    types::ReplicaId,
};

use self::pieces::{Piece, Pieces, Verdict};
pub(crate) use self::share::{FilterShare, INDEX_FILTER_BYTES};
use super::{Call, Database, Problem};

/// The range of the users' keys. No piece reaches beyond it.
const FIRST: &[u8] = &[SPACE_ENTRIES];
const END: &[u8] = &[SPACE_ENTRIES + 1];
/// Most records and bytes of one read, when a piece is made again.
const READ_RECORDS_MAX: usize = 512;
const READ_BYTES_MAX: usize = 1024 * 1024;

/// An engine with a filter for each of its trees.
pub(super) struct Filtered {
    engine: Box<dyn Database>,
    filters: BTreeMap<ReplicaId, Filter>,
    share: Arc<FilterShare>,
}

/// The filter of one tree. A panic in the engine leaves the pieces true, so a poisoned lock means nothing.
struct Filter {
    /// Never locked during a call to the engine.
    pieces: RwLock<Pieces>,
    /// Held during a write, and during a read from which pieces are made.
    writing: Mutex<()>,
    share: Arc<FilterShare>,
}

impl Filter {
    /// A filter that is all gap.
    fn new(share: &Arc<FilterShare>) -> Self {
        Self { pieces: RwLock::new(Pieces::new(Arc::clone(share))), writing: Mutex::new(()), share: Arc::clone(share) }
    }

    fn pieces(&self) -> RwLockReadGuard<'_, Pieces> {
        self.pieces.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn pieces_mut(&self) -> RwLockWriteGuard<'_, Pieces> {
        self.pieces.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn verdict(&self, key: &[u8]) -> Verdict {
        self.pieces.try_read().map_or(Verdict::Unknown, |pieces| pieces.verdict(key))
    }

    /// Fills the gaps in a range. The keys ascend, and include all that the engine has in that range.
    fn fill(&self, from: &[u8], to: &[u8], keys: &[&[u8]]) {
        let gaps = self.pieces().gaps(from.max(FIRST), to.min(END));
        for (from, to) in gaps {
            let below = |bound: &[u8]| keys.partition_point(|key| *key < bound);
            for piece in Piece::covering(&from, &to, &keys[below(&from)..below(&to)], self.share.seed) {
                self.pieces_mut().place(piece);
            }
        }
    }

    /// Gives up all pieces, because they or the engine are wrong.
    fn damaged(&self, reason: &str) -> Problem {
        self.pieces_mut().clear();
        Problem::Damaged(reason.to_owned())
    }
}

const LACKS_A_KEY: &str = "the tree has a key that was never written to it, or its filter has lost one";

impl Filtered {
    pub(super) fn new(engine: Box<dyn Database>, share: &Arc<FilterShare>) -> Self {
        let filters = engine.trees().into_iter().map(|tree| (tree, Filter::new(share))).collect();
        Self { engine, filters, share: Arc::clone(share) }
    }

    fn verdict(&self, tree: ReplicaId, key: &[u8]) -> Verdict {
        self.filters.get(&tree).map_or(Verdict::Unknown, |filter| filter.verdict(key))
    }

    /// Makes new pieces for the range of one that was taken out.
    fn renew(&self, tree: ReplicaId, filter: &Filter, old: &Piece) -> Result<(), Problem> {
        let mut from = old.from.clone();
        while from < old.to {
            let (count_max, bytes_max) = (READ_RECORDS_MAX, READ_BYTES_MAX);
            let span = Span { from: &from, to: &old.to, reverse: false, count_max, bytes_max };
            let records = self.engine.scan(tree, &span)?;
            let keys = ascending(&from, &records).ok_or_else(|| filter.damaged("keys come out of order"))?;
            if !keys.iter().all(|key| old.may_have(key)) {
                return Err(filter.damaged(LACKS_A_KEY));
            }
            let to = keys.last().map_or_else(|| old.to.clone(), |last| above(last));
            filter.fill(&from, &to, &keys);
            from = to;
        }
        Ok(())
    }
}

/// The keys of records; `None` unless they ascend from this key on.
fn ascending<'a>(from: &[u8], records: &'a [(Bytes, Bytes)]) -> Option<Vec<&'a [u8]>> {
    let keys: Vec<&[u8]> = records.iter().map(|(key, _)| &key[..]).collect();
    (keys.is_sorted() && keys.first().is_none_or(|first| *first >= from)).then_some(keys)
}

/// The least key above this one.
fn above(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl Database for Filtered {
    fn trees(&self) -> Vec<ReplicaId> {
        self.engine.trees()
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, Problem> {
        let verdict = self.verdict(tree, key);
        if verdict == Verdict::Absent {
            self.share.skipped.inc();
            return Ok(None);
        }
        let found = self.engine.get(tree, key)?;
        if verdict == Verdict::Likely && found.is_none() {
            self.share.false_positives.inc();
        }
        Ok(found)
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Problem> {
        let verdicts = keys.iter().map(|key| self.verdict(tree, key)).enumerate();
        let open: Vec<_> = verdicts.filter(|(_, verdict)| *verdict != Verdict::Absent).collect();
        let asked: Vec<&[u8]> = open.iter().map(|(place, _)| keys[*place]).collect();
        let (mut found, mut false_positives) = (vec![None; keys.len()], 0);
        for ((place, verdict), value) in open.into_iter().zip(self.engine.get_many(tree, &asked)?) {
            false_positives += u64::from(verdict == Verdict::Likely && value.is_none());
            found[place] = value;
        }
        self.share.skipped.inc_by((keys.len() - asked.len()) as u64);
        self.share.false_positives.inc_by(false_positives);
        Ok(found)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        // Callers read no range beside a write. If one did, it would not wait, and make no pieces.
        let alone = self.filters.get(&tree).and_then(|filter| Some((filter, filter.writing.try_lock().ok()?)));
        let records = self.engine.range(tree, from, count_max)?;
        let Some(((filter, _writing), keys)) = alone.zip(ascending(from, &records)) else { return Ok(records) };
        if keys.iter().any(|key| filter.verdict(key) == Verdict::Absent) {
            return Err(filter.damaged(LACKS_A_KEY));
        }
        if keys.len() < count_max {
            filter.fill(from, END, &keys);
        } else if let Some(last) = keys.last() {
            filter.fill(from, &above(last), &keys);
        }
        Ok(records)
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.engine.scan(tree, span)
    }

    fn each(&self, tree: ReplicaId, call: &mut Call<'_>) -> Result<(), Problem> {
        self.engine.each(tree, call)
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), Problem> {
        let Some(filter) = self.filters.get(&tree) else { return self.engine.write(tree, changes) };
        let _writing = filter.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let worn = filter.pieces_mut().note(changes);
        self.engine.write(tree, changes)?;
        for key in worn {
            let old = filter.pieces_mut().take_worn(key);
            old.map_or(Ok(()), |old| self.renew(tree, filter, &old))?;
        }
        Ok(())
    }

    fn before_drop(&self, tree: ReplicaId) -> Result<(), Problem> {
        self.engine.before_drop(tree)
    }

    fn reset(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.filters.remove(&tree);
        self.engine.reset(tree)?;
        self.filters.entry(tree).or_insert_with(|| Filter::new(&self.share)).fill(FIRST, END, &[]);
        Ok(())
    }

    fn remove(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.filters.remove(&tree);
        self.engine.remove(tree)
    }

    fn may_have_stubs(&self) -> Result<bool, Problem> {
        self.engine.may_have_stubs()
    }

    fn note_stubs(&self) -> Result<(), Problem> {
        self.engine.note_stubs()
    }

    fn release(&mut self) {
        self.filters.clear();
        self.engine.release();
    }
}
