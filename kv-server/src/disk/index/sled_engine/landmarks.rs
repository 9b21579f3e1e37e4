//! Places in a tree from which a backward scan reads forwards.
//!
//! The landmarks cut the blocks of a tree into stretches. They are in memory only, and the writer keeps them up.
//!
//! Invariant: landmarks only decide how much a scan reads, never what it finds.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::{Mutex, MutexGuard, PoisonError},
};

use sled::IVec;

use super::blocks::LAST;

/// Blocks of a new stretch. A stretch of twice as many is divided.
pub(super) const STRETCH_BLOCKS: usize = 64;

/// Each landmark with the number of blocks whose bounds are above the landmark before it, and not above itself.
#[derive(Default)]
pub(super) struct Landmarks(Mutex<BTreeMap<IVec, usize>>);

impl Landmarks {
    /// Replaces all landmarks: one behind each full stretch, with `rest` blocks behind the last.
    pub(super) fn set(&self, marks: Vec<IVec>, rest: usize) {
        let mut stretches: BTreeMap<_, _> = marks.into_iter().map(|mark| (mark, STRETCH_BLOCKS)).collect();
        *stretches.entry(LAST.into()).or_default() += rest;
        *self.lock() = stretches;
    }

    /// The greatest landmark below a key.
    pub(super) fn below(&self, key: &[u8]) -> Option<IVec> {
        self.lock().range::<[u8], _>((Unbounded, Excluded(key))).next_back().map(|(mark, _)| mark.clone())
    }

    /// Counts a new block. Returns the landmark that ends its stretch, if that has to be divided.
    pub(super) fn added(&self, bound: &[u8]) -> Option<IVec> {
        let mut stretches = self.lock();
        let (end, blocks) = stretch(&mut stretches, bound)?;
        *blocks += 1;
        (*blocks >= 2 * STRETCH_BLOCKS).then(|| end.clone())
    }

    /// Divides a stretch behind its first [`STRETCH_BLOCKS`] blocks, the last of which has this bound.
    pub(super) fn divide(&self, bound: IVec) {
        let mut stretches = self.lock();
        if let Some((_, blocks)) = stretch(&mut stretches, &bound) {
            *blocks = blocks.saturating_sub(STRETCH_BLOCKS);
        }
        *stretches.entry(bound).or_default() += STRETCH_BLOCKS;
    }

    /// Counts a removed block. A stretch without blocks loses its landmark.
    pub(super) fn removed(&self, bound: &[u8]) {
        let mut stretches = self.lock();
        let Some((end, blocks)) = stretch(&mut stretches, bound) else { return };
        *blocks = blocks.saturating_sub(1);
        if *blocks == 0 && **end != *LAST {
            let end = end.clone();
            stretches.remove(&end);
        }
    }

    /// Each landmark with the blocks of its stretch.
    #[cfg(test)]
    pub(super) fn all(&self) -> BTreeMap<IVec, usize> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<IVec, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The stretch of the block with this bound.
fn stretch<'a>(stretches: &'a mut BTreeMap<IVec, usize>, bound: &[u8]) -> Option<(&'a IVec, &'a mut usize)> {
    stretches.range_mut::<[u8], _>((Included(bound), Unbounded)).next()
}
