//! Scans a tree of blocks while another thread writes it.
//!
//! Each block is looked up as for a single record. While a block is split, a record may be in two blocks. So a block
//! gives only its records above the bound of the block before.
//!
//! sled is never iterated backwards. A backward scan looks up the blocks from the nearest [landmark](super::landmarks) on,
//! and takes them in reverse.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use kv_core::{disk::Span, range::successor};
use sled::IVec;

use super::{BlockTree, Problem, blocks, landmarks::STRETCH_BLOCKS};
use crate::disk::index::span::Gathered;

impl BlockTree {
    pub(super) fn scan(&self, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.settle()?;
        let mut gathered = Gathered::new(span);
        if span.reverse {
            self.backward(&mut gathered)?;
        } else {
            self.forward(&mut gathered)?;
        }
        Ok(gathered.records)
    }

    fn forward(&self, gathered: &mut Gathered<'_>) -> Result<(), Problem> {
        let Span { from, to, .. } = *gathered.span;
        for found in self.blocks(from, to) {
            let (lowest, block) = found?;
            if !within(&block, &lowest, to)?.into_iter().all(|(key, value)| gathered.add(key, value)) {
                break;
            }
        }
        Ok(())
    }

    fn backward(&self, gathered: &mut Gathered<'_>) -> Result<(), Problem> {
        let from = gathered.span.from;
        let mut end = IVec::from(gathered.span.to);
        while *from < *end {
            let begin = self.landmarks.below(&end).filter(|mark| **mark > *from).unwrap_or_else(|| from.into());
            let stretch: Vec<_> = self.blocks(&begin, &end).collect::<Result<_, _>>()?;
            for (lowest, block) in stretch.iter().rev() {
                if !within(block, lowest, &end)?.into_iter().rev().all(|(key, value)| gathered.add(key, value)) {
                    return Ok(());
                }
            }
            end = begin;
        }
        Ok(())
    }

    /// The blocks that have the keys from `from` on and below `to`, each with the lowest key for which it counts.
    fn blocks(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = Result<(Bytes, IVec), Problem>> {
        let mut next = Some(Bytes::copy_from_slice(from));
        std::iter::from_fn(move || {
            let lowest = next.take().filter(|lowest| **lowest < *to)?;
            Some(self.block_of(&lowest).transpose()?.map(|(bound, block)| {
                next = Some(successor(&bound));
                (lowest, block)
            }))
        })
    }

    /// The block to which a key belongs, with its bound.
    fn block_of(&self, key: &[u8]) -> Result<Option<(IVec, IVec)>, Problem> {
        loop {
            let moves = self.moves.load(Ordering::SeqCst);
            let found = self.tree.range(key..).next().transpose()?;
            // The search may have passed the place of a new block, and reached the old one after records had left it.
            if self.moves.load(Ordering::SeqCst) == moves {
                return Ok(found);
            }
        }
    }

    /// Writes a block, and keeps the landmarks up.
    pub(super) fn insert(&self, bound: &[u8], block: &[u8]) -> Result<(), Problem> {
        if self.tree.insert(bound, block)?.is_none()
            && let Some(end) = self.landmarks.added(bound)
        {
            let begin = self.landmarks.below(&end).map(|mark| successor(&mark)).unwrap_or_default();
            if let Some((middle, _)) = self.tree.range(begin..).nth(STRETCH_BLOCKS - 1).transpose()? {
                self.landmarks.divide(middle);
            }
        }
        Ok(())
    }
}

/// The key and the value of a record.
type Record<'a> = (&'a [u8], &'a [u8]);

/// The records of a block from `from` on and below `to`.
fn within<'a>(block: &'a [u8], from: &[u8], to: &[u8]) -> Result<Vec<Record<'a>>, Problem> {
    blocks::records(block).filter(|record| record.as_ref().map_or(true, |(key, _)| (from..to).contains(key))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backward page reads at most one stretch that it does not need.
    #[test]
    fn stretches_stay_short_and_go_with_their_blocks() {
        let directory = tempfile::tempdir().unwrap();
        let database = sled::Config::new().path(directory.path()).flush_every_ms(None).open().unwrap();
        let tree = BlockTree::new(database.open_tree("records").unwrap());
        let write = |tree: &BlockTree, numbers: Vec<u32>, value: Option<&[u8]>| {
            let keys: Vec<_> = numbers.into_iter().map(u32::to_be_bytes).collect();
            keys.chunks(300)
                .for_each(|keys| tree.write(&keys.iter().map(|key| (&key[..], value)).collect::<Vec<_>>()).unwrap());
        };
        let stretches = |tree: &BlockTree| {
            let mut bounds = tree.tree.iter().keys().map(Result::unwrap).peekable();
            for (mark, blocks) in tree.landmarks.all() {
                assert_eq!(std::iter::from_fn(|| bounds.next_if(|bound| *bound <= mark)).count(), blocks);
                assert!(blocks < 2 * STRETCH_BLOCKS && (blocks > 0 || *mark == *blocks::LAST), "{blocks}");
            }
            tree.landmarks.all().len()
        };
        write(&tree, (0..1_000).map(|number| number * 1_000).collect(), Some(&[1; 1_300]));
        write(&tree, (500_001..502_000).collect(), Some(&[1; 1_300]));
        assert!(stretches(&tree) > 10);
        // As after a restart.
        let tree = BlockTree::new(tree.tree);
        tree.settle().unwrap();
        assert!(stretches(&tree) > 10);
        write(&tree, (500_001..502_000).chain((10..1_000).map(|number| number * 1_000)).collect(), None);
        assert!(stretches(&tree) <= 2);
    }
}
