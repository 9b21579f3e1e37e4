//! The index on sled.
//!
//! It uses single inserts and removes only, because sled's batches block every reader in the process with one static
//! lock. sled flushes when it is dropped and when its buffers are full, but never on a timer, since its syncs would
//! compete with the log's.
//!
//! Records are grouped into [`blocks`]. sled rewrites a whole page for each insert, which for consecutive records of a
//! checkpoint was most of the cost. Trees are only searched forwards: sled's backward iteration goes wrong with keys
//! that contain many bytes of 255.

mod landmarks;
mod scan;

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Span},
    types::ReplicaId,
};
use sled::IVec;

use self::landmarks::{Landmarks, STRETCH_BLOCKS};
use super::{
    Call, Database, Problem,
    blocks::{self, Merged},
    tree_name, tree_replica,
};

/// sled releases its files some time after it was dropped. These are the attempts to open them again, and the pause
/// between them.
const LOCKED_TRIES: u32 = 20;
const LOCKED_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct SledEngine {
    database: sled::Db,
    trees: BTreeMap<ReplicaId, BlockTree>,
}

impl SledEngine {
    pub(super) fn open(directory: &Path, cache_bytes: usize) -> Result<Self, Problem> {
        let configuration = sled::Config::new().path(directory).cache_capacity(cache_bytes as u64).flush_every_ms(None);
        let mut opened = configuration.open();
        for _ in 0..LOCKED_TRIES {
            if !opened.as_ref().is_err_and(|error| error.to_string().contains("could not acquire lock")) {
                break;
            }
            thread::sleep(LOCKED_PAUSE);
            opened = configuration.open();
        }
        let database = opened?;
        let mut trees = BTreeMap::new();
        for name in database.tree_names() {
            if let Some(replica) = std::str::from_utf8(&name).ok().and_then(tree_replica) {
                trees.insert(replica, BlockTree::new(database.open_tree(name)?));
            }
        }
        Ok(Self { database, trees })
    }

    fn tree(&self, tree: ReplicaId) -> Result<&BlockTree, Problem> {
        self.trees.get(&tree).ok_or(Problem::NoTree)
    }
}

impl Database for SledEngine {
    fn trees(&self) -> Vec<ReplicaId> {
        self.trees.keys().copied().collect()
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, Problem> {
        self.tree(tree)?.get(key)
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Problem> {
        self.tree(tree)?.get_many(keys)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.tree(tree)?.range(from, count_max)
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.tree(tree)?.scan(span)
    }

    fn each(&self, tree: ReplicaId, call: &mut Call<'_>) -> Result<(), Problem> {
        self.tree(tree)?.each(call)
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), Problem> {
        self.tree(tree)?.write(changes)
    }

    fn reset(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.remove(tree)?;
        self.trees.insert(tree, BlockTree::new(self.database.open_tree(tree_name(tree))?));
        Ok(())
    }

    fn remove(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.trees.remove(&tree);
        self.database.drop_tree(tree_name(tree))?;
        Ok(())
    }

    fn may_have_stubs(&self) -> Result<bool, Problem> {
        Ok(self.database.contains_key(HAS_STUBS)?)
    }

    fn note_stubs(&self) -> Result<(), Problem> {
        // sled's log contains this before everything that is written after it.
        self.database.insert(HAS_STUBS, &[])?;
        Ok(())
    }
}

/// Finds the system's error in an error of sled.
pub(super) fn system_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a io::Error> {
    match error.downcast_ref() {
        Some(sled::Error::Io(error)) => Some(error),
        _ => None,
    }
}

/// A key in sled's default tree.
const HAS_STUBS: &[u8] = b"has stubs";

/// A tree of blocks with their bounds as keys. Only one thread writes and reads ranges; others may look up single
/// records and scan at the same time.
struct BlockTree {
    tree: sled::Tree,
    /// Incremented after each block that takes over records from another.
    moves: AtomicU64,
    /// Whether each record is in one block only. After a crash this is restored before the tree is first used.
    is_settled: AtomicBool,
    settling: Mutex<()>,
    landmarks: Landmarks,
}

impl BlockTree {
    fn new(tree: sled::Tree) -> Self {
        let (moves, is_settled, settling, landmarks) = Default::default();
        Self { tree, moves, is_settled, settling, landmarks }
    }

    /// After a crash, a block may still contain records that have moved to new blocks. These are removed from it;
    /// otherwise an old record would reappear when the new one is deleted. This happens before the first read or write.
    /// It reads the whole tree in one step of the worker: 5,000 blocks of a tree with 80,000 records.
    fn settle(&self) -> Result<(), Problem> {
        if self.is_settled.load(Ordering::SeqCst) {
            return Ok(());
        }
        let _one = self.settling.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_settled.load(Ordering::SeqCst) {
            return Ok(());
        }
        let (mut overlapping, mut marks, mut rest) = (Vec::new(), Vec::new(), 0);
        let mut before: Option<IVec> = None;
        for entry in &self.tree {
            let (bound, block) = entry?;
            let keys = blocks::records(&block).map(|record| record.map(|(key, _)| key));
            let keys: Vec<&[u8]> = keys.collect::<Result<_, _>>()?;
            if !keys.is_sorted_by(|key, next| key < next) || keys.last().is_none_or(|last| *last > &bound[..]) {
                return Err(Problem::Failed("a block contains records of another".to_owned()));
            }
            let stale = before.map_or(0, |before| keys.partition_point(|key| *key <= &before[..]));
            if stale > 0 {
                overlapping.push((bound.clone(), block.clone(), stale));
            }
            rest = (rest + 1) % STRETCH_BLOCKS;
            marks.extend((rest == 0).then(|| bound.clone()));
            before = Some(bound);
        }
        self.landmarks.set(marks, rest);
        for (bound, block, stale) in overlapping {
            let keys = blocks::records(&block).take(stale);
            let gone: Vec<Change<'_>> = keys.map(|record| Ok((record?.0, None))).collect::<Result<_, Problem>>()?;
            self.replace(&bound, &Merged::new(&block, &gone)?)?;
        }
        self.is_settled.store(true, Ordering::SeqCst);
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Problem> {
        self.settle()?;
        loop {
            let moves = self.moves.load(Ordering::SeqCst);
            if let Some((_, block)) = self.tree.range(key..).next().transpose()?
                && let Some(value) = blocks::find(&block, key)?
            {
                return Ok(Some(Bytes::copy_from_slice(value)));
            }
            // The search may have passed the new place before the record was there, and reached the old one after it
            // had left.
            if self.moves.load(Ordering::SeqCst) == moves {
                return Ok(None);
            }
        }
    }

    fn get_many(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Problem> {
        self.settle()?;
        let mut found = Vec::with_capacity(keys.len());
        // The last key with its block, or the block that it would be in.
        let mut last: Option<(&[u8], IVec, IVec)> = None;
        for key in keys {
            let (bound, block) = match last {
                Some((before, bound, block)) if before <= *key && **key <= bound[..] => (bound, block),
                _ => self.tree.range(*key..).next().transpose()?.unwrap_or_default(),
            };
            found.push(blocks::find(&block, key)?.map(Bytes::copy_from_slice));
            last = Some((key, bound, block));
        }
        Ok(found)
    }

    fn each(&self, call: &mut Call<'_>) -> Result<(), Problem> {
        self.settle()?;
        for entry in &self.tree {
            for record in blocks::records(&entry?.1) {
                let (key, value) = record?;
                call(key, value)?;
            }
        }
        Ok(())
    }

    fn range(&self, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.settle()?;
        let mut found: Vec<(Bytes, Bytes)> = Vec::new();
        for entry in self.tree.range(from..) {
            let (_, block) = entry?;
            for record in blocks::records(&block) {
                let (key, value) = record?;
                if found.len() >= count_max {
                    return Ok(found);
                }
                if found.last().is_some_and(|(last, _)| last >= key) {
                    return Err(Problem::Failed("a record is in two blocks".to_owned()));
                }
                if key >= from {
                    found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                }
            }
        }
        Ok(found)
    }

    fn write(&self, changes: &[Change<'_>]) -> Result<(), Problem> {
        self.settle()?;
        let mut left = changes;
        // The last changed block, and those after it.
        let mut last: Option<(IVec, sled::Iter)> = None;
        while let Some((key, _)) = left.first() {
            if *key > blocks::LAST {
                return Err(Problem::Failed("no record has a key above 255".to_owned()));
            }
            let next = match &mut last {
                Some((bound, after)) if bound[..] < **key => after.next().transpose()?,
                _ => None,
            };
            let (bound, block) = match next {
                // This is faster where consecutive blocks change.
                Some(next) if **key <= next.0[..] => next,
                _ => {
                    let mut from = self.tree.range(*key..);
                    let found = from.next().transpose()?;
                    let (bound, block) = found.unwrap_or_else(|| (blocks::LAST.into(), IVec::default()));
                    last = Some((bound.clone(), from));
                    (bound, block)
                }
            };
            let follows = |pair: &&[Change<'_>]| pair[0].0 < pair[1].0 && *pair[1].0 <= bound[..];
            let (changed, rest) = left.split_at(1 + left.windows(2).take_while(follows).count());
            self.replace(&bound, &Merged::new(&block, changed)?)?;
            left = rest;
            last = last.map(|(_, after)| (bound, after));
        }
        Ok(())
    }

    /// Replaces a block by others, in their order. Concurrent readers find each record in one of them.
    fn replace(&self, bound: &[u8], merged: &Merged) -> Result<(), Problem> {
        let mut blocks = merged.blocks();
        let Some((_, last)) = blocks.pop() else {
            if self.tree.remove(bound)?.is_some() {
                self.landmarks.removed(bound);
            }
            return Ok(());
        };
        for (key, block) in &blocks {
            self.insert(key, block)?;
            // This happens before the next block is written, because a reader that missed this one may come to that
            // one.
            self.moves.fetch_add(1, Ordering::SeqCst);
        }
        self.insert(bound, last)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn tree(directory: &Path) -> BlockTree {
        let database = sled::Config::new().path(directory).flush_every_ms(None).open().unwrap();
        BlockTree::new(database.open_tree("records").unwrap())
    }

    fn change<'a>((key, value): &'a (Vec<u8>, Option<Vec<u8>>)) -> Change<'a> {
        (key, value.as_deref())
    }

    #[test]
    fn it_behaves_like_an_ordered_map() {
        for seed in 0..4 {
            let directory = tempfile::tempdir().unwrap();
            let tree = tree(directory.path());
            let mut model = BTreeMap::new();
            let mut random = fastrand::Rng::with_seed(seed);
            let keys = [50, 1_000, 5_000, 5_000][usize::try_from(seed).unwrap()];
            // Keys with many bytes of 255 behind a common first one, some of which are prefixes of others.
            let key = |number: u32| [&b"k\xff\xff\xff\xff\xff\xff"[..], number.to_string().as_bytes()].concat();
            for round in 0..60 {
                let mut changes: Vec<_> = (0..random.usize(0..200))
                    .map(|_| {
                        let length = if random.u8(0..50) == 0 { 9_000 } else { random.usize(0..300) };
                        let value = (random.u8(0..10) > round / 20).then(|| vec![random.u8(..); length]);
                        (key(random.u32(0..keys)), value)
                    })
                    .collect();
                // Ascending, as in checkpoints, or in any order with duplicates.
                if round % 3 > 0 {
                    changes.sort_by(|a, b| a.0.cmp(&b.0));
                    changes.dedup_by(|a, b| a.0 == b.0);
                }
                tree.write(&changes.iter().map(change).collect::<Vec<_>>()).unwrap();
                for (key, value) in changes {
                    match value {
                        Some(value) => model.insert(key, value),
                        None => model.remove(&key),
                    };
                }
                let (number, count) = (random.u32(0..keys), random.usize(0..300));
                assert_eq!(tree.get(&key(number)).unwrap().as_deref(), model.get(&key(number)).map(Vec::as_slice));
                let found = tree.range(&key(number), count).unwrap();
                assert!(
                    found
                        .iter()
                        .map(|(key, value)| (&key[..], &value[..]))
                        .eq(model.range(key(number)..).take(count).map(|(key, value)| (&key[..], &value[..])))
                );
            }
            // In any order with duplicates, then ascending.
            let numbers: Vec<u32> = (0..keys).chain(0..9).collect();
            let many: Vec<_> = numbers.iter().map(|number| key(*number)).collect();
            let many: Vec<&[u8]> = many.iter().map(Vec::as_slice).collect();
            let found = tree.get_many(&many).unwrap();
            assert!(found.iter().zip(&many).all(|(value, key)| value.as_deref() == model.get(*key).map(Vec::as_slice)));
            let mut sorted = many.clone();
            sorted.sort_unstable();
            let found = tree.get_many(&sorted).unwrap();
            assert!(
                found.iter().zip(&sorted).all(|(value, key)| value.as_deref() == model.get(*key).map(Vec::as_slice))
            );
            for number in 0..keys {
                assert_eq!(tree.get(&key(number)).unwrap().as_deref(), model.get(&key(number)).map(Vec::as_slice));
            }
            let all = tree.range(b"", usize::MAX).unwrap();
            assert!(
                all.iter()
                    .map(|(key, value)| (&key[..], &value[..]))
                    .eq(model.iter().map(|(key, value)| (&key[..], &value[..])))
            );
            let blocks = tree.tree.iter().count();
            assert!(blocks < 2 + model.len() / 3, "{blocks} blocks of {} records", model.len());
        }
    }

    #[test]
    fn keys_that_no_record_has_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let tree = tree(directory.path());
        assert!(tree.write(&[(b"a", Some(b"1")), (b"\xff\x00", Some(b"1"))]).is_err());
        assert_eq!(tree.get(b"a").unwrap(), Some(Bytes::from("1")));
    }

    #[test]
    fn a_split_interrupted_by_a_crash_is_repaired_before_the_first_read() {
        let key = |number: usize| format!("key{number:03}").into_bytes();
        let old: Vec<_> = (0..30).map(|number| (key(2 * number), Some(vec![1; 100]))).collect();
        // Twice as many records, with new values for existing keys.
        let new: Vec<_> = (0..100).map(|number| (key(number), Some(vec![2; 100]))).collect();
        let new: Vec<_> = new.iter().map(change).collect();
        let merged = |block: &[u8]| Merged::new(block, &new).unwrap();
        let pieces = merged(&[]).blocks().len();
        for done in 0..pieces {
            let directory = tempfile::tempdir().unwrap();
            let tree = tree(directory.path());
            tree.write(&old.iter().map(change).collect::<Vec<_>>()).unwrap();
            for (bound, block) in merged(&[]).blocks().iter().take(done) {
                tree.tree.insert(bound, *block).unwrap();
            }
            // As after a restart.
            let tree = BlockTree::new(tree.tree);
            assert!(tree.range(b"", 1_000).unwrap().len() >= old.len());
            let gone: Vec<Change<'_>> = new[..10].iter().map(|(key, _)| (*key, None)).collect();
            tree.write(&new).unwrap();
            tree.write(&gone).unwrap();
            for (number, (key, value)) in new.iter().enumerate() {
                let found = tree.get(key).unwrap();
                assert_eq!(found.as_deref(), value.filter(|_| number >= 10), "{done} pieces, {number}");
            }
            let left: Vec<_> = tree.range(b"", 1_000).unwrap();
            assert!(left.iter().map(|(key, value)| (&key[..], Some(&value[..]))).eq(new[10..].iter().copied()));
        }
    }

    #[test]
    fn a_record_outside_its_block_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let tree = tree(directory.path());
        let merged = Merged::new(&[], &[(b"a", Some(b"1")), (b"c", Some(b"2"))]).unwrap();
        tree.tree.insert(b"b", merged.blocks()[0].1).unwrap();
        assert!(tree.get(b"a").is_err());
        tree.tree.insert(b"b", &b"\x01"[..]).unwrap();
        assert!(tree.range(b"", 9).is_err());
        tree.tree.remove(b"b").unwrap();
        assert_eq!(tree.get(b"a").unwrap(), None);
    }

    #[test]
    fn records_are_found_while_blocks_are_split() {
        let directory = tempfile::tempdir().unwrap();
        let tree = tree(directory.path());
        let key = |number: u32| number.to_be_bytes();
        let kept: Vec<u32> = (0..200_000).step_by(100).collect();
        let value = [1; 100];
        for number in &kept {
            tree.write(&[(&key(*number), Some(&value))]).unwrap();
        }
        thread::scope(|scope| {
            for seed in 1..=2 {
                let (tree, kept) = (&tree, &kept);
                scope.spawn(move || {
                    let mut random = fastrand::Rng::with_seed(seed);
                    for _ in 0..100_000 {
                        let number = kept[random.usize(0..kept.len())];
                        assert!(tree.get(&key(number)).unwrap().is_some(), "{number} is missing");
                    }
                });
            }
            let mut random = fastrand::Rng::with_seed(3);
            for _ in 0..100 {
                // Blocks are split as records are added, some into many, and become empty again.
                for is_added in [true, false] {
                    let from = random.u32(0..190_000);
                    let step = random.usize(1..9);
                    let numbers = (from..from + 8_000).step_by(step).filter(|number| number % 100 > 0);
                    let keys: Vec<_> = numbers.map(key).collect();
                    let changes: Vec<_> = keys.iter().map(|key| (&key[..], is_added.then_some(&value[..]))).collect();
                    tree.write(&changes).unwrap();
                }
            }
        });
    }
}
