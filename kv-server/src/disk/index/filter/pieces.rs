//! The pieces of one tree's filter: Bloom filters of one size, each for a range of keys.
//!
//! A Bloom filter can neither grow nor forget, and the size of a tree is unknown until it has been read. With pieces,
//! the filter grows and shrinks as the leaves of a B-tree do, and making a piece again reads only a few thousand keys.
//!
//! Invariant: the ranges of pieces do not overlap, and the [`FilterShare`] has counted each piece that is in place. A
//! piece for which it has no room is dropped, and leaves a gap.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use fastbloom::BloomFilter;
use kv_core::disk::Change;

use super::FilterShare;

/// Size of each piece's Bloom filter.
pub(super) const PIECE_BYTES: usize = 8 * 1024;
/// Memory of a piece beside its bits and its bounds: its place in the map, and the allocator's headers.
const OVERHEAD_BYTES: usize = 320;
/// Bits that a key sets.
const HASHES: u32 = 6;
/// Most keys of a new piece: 12.8 bits for each, and 0.3 % false positives.
pub(super) const KEYS_NEW_MAX: usize = 5_120;
/// A piece with so many keys is made again: 8 bits for each, and 2.2 % false positives.
pub(super) const KEYS_MAX: usize = 8_192;
/// Fewer removals are no reason to make a piece again.
const REMOVALS_LEAST: usize = 512;

/// The answer of a filter about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The tree does not have it.
    Absent,
    /// The tree has it, or this is a false positive.
    Likely,
    /// No piece was asked.
    Unknown,
}

/// A Bloom filter of all keys in a range.
pub(super) struct Piece {
    /// The lowest key of the range.
    pub(super) from: Vec<u8>,
    /// The first key above the range.
    pub(super) to: Vec<u8>,
    bits: BloomFilter,
    /// Keys that have set bits, removed ones included.
    keys: usize,
    /// Removals of keys that it may have had.
    removals: usize,
}

impl Piece {
    /// Pieces for a range that has exactly these ascending keys; at least one.
    pub(super) fn covering(from: &[u8], to: &[u8], keys: &[&[u8]], seed: u128) -> impl Iterator<Item = Self> {
        (0..keys.len().max(1)).step_by(KEYS_NEW_MAX).map(move |first| {
            let end = keys.len().min(first + KEYS_NEW_MAX);
            let mut bits = BloomFilter::with_num_bits(8 * PIECE_BYTES).seed(&seed).hashes(HASHES);
            for key in &keys[first..end] {
                bits.insert(*key);
            }
            let from = if first == 0 { from } else { keys[first] };
            let to = keys.get(end).copied().unwrap_or(to);
            Self { from: from.to_vec(), to: to.to_vec(), bits, keys: end - first, removals: 0 }
        })
    }

    pub(super) fn may_have(&self, key: &[u8]) -> bool {
        self.bits.contains(key)
    }

    /// Whether it is full, or half of its keys are gone.
    fn is_worn(&self) -> bool {
        self.keys >= KEYS_MAX || self.removals >= (self.keys / 2).max(REMOVALS_LEAST)
    }

    /// Whether `next` begins where this piece ends, and one piece has room for the keys of both.
    fn can_join(&self, next: &Self) -> bool {
        self.to == next.from && self.keys + next.keys <= KEYS_NEW_MAX
    }

    fn joined(mut self, next: Self) -> Self {
        self.bits.union(&next.bits);
        Self { to: next.to, keys: self.keys + next.keys, removals: self.removals + next.removals, ..self }
    }

    /// Its memory. The map has a copy of `from`.
    fn bytes(&self) -> usize {
        PIECE_BYTES + OVERHEAD_BYTES + 2 * self.from.len() + self.to.len()
    }
}

/// The pieces of a tree, by their lowest keys.
pub(super) struct Pieces {
    pieces: BTreeMap<Vec<u8>, Piece>,
    share: Arc<FilterShare>,
}

/// All keys up to this one.
fn up_to(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Unbounded, Bound::Included(key))
}

impl Pieces {
    pub(super) fn new(share: Arc<FilterShare>) -> Self {
        Self { pieces: BTreeMap::new(), share }
    }

    /// The last piece that does not begin above a key.
    fn last_up_to(&self, key: &[u8]) -> Option<&Piece> {
        self.pieces.range::<[u8], _>(up_to(key)).next_back().map(|(_, piece)| piece)
    }

    /// The piece whose range has a key.
    fn around(&self, key: &[u8]) -> Option<&Piece> {
        self.last_up_to(key).filter(|piece| *key < *piece.to)
    }

    pub(super) fn verdict(&self, key: &[u8]) -> Verdict {
        match self.around(key) {
            Some(piece) if piece.may_have(key) => Verdict::Likely,
            Some(_) => Verdict::Absent,
            None => Verdict::Unknown,
        }
    }

    /// Adds the keys that are written, and counts those that are removed. Returns the keys whose pieces are worn.
    pub(super) fn note<'a>(&mut self, changes: &[Change<'a>]) -> Vec<&'a [u8]> {
        let mut worn = Vec::new();
        for (key, value) in changes {
            let last = self.pieces.range_mut::<[u8], _>(up_to(key)).next_back();
            let Some((_, piece)) = last.filter(|(_, piece)| **key < *piece.to) else { continue };
            match value {
                Some(_) => piece.keys += usize::from(!piece.bits.insert(*key)),
                None => piece.removals += usize::from(piece.may_have(key)),
            }
            worn.extend(piece.is_worn().then_some(*key));
        }
        worn
    }

    /// Takes out the piece around a key, if it is worn.
    pub(super) fn take_worn(&mut self, key: &[u8]) -> Option<Piece> {
        let from = self.around(key).filter(|piece| piece.is_worn())?.from.clone();
        self.take(&from)
    }

    fn take(&mut self, from: &[u8]) -> Option<Piece> {
        self.pieces.remove(from).inspect(|piece| self.share.give_back(piece.bytes()))
    }

    /// The parts of a range that no piece covers, each with its lowest key and the first key above it.
    pub(super) fn gaps(&self, from: &[u8], to: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut from = self.around(from).map_or(from, |piece| &piece.to);
        let mut gaps = Vec::new();
        let later = self.pieces.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        for (_, piece) in later.take_while(|(_, piece)| *piece.from < *to) {
            if *from < *piece.from {
                gaps.push((from.to_vec(), piece.from.clone()));
            }
            from = &piece.to;
        }
        if from < to {
            gaps.push((from.to_vec(), to.to_vec()));
        }
        gaps
    }

    /// Puts a piece into a gap, and joins it with neighbours that have few keys.
    pub(super) fn place(&mut self, mut piece: Piece) {
        let before = self.last_up_to(&piece.from).filter(|before| before.can_join(&piece));
        if let Some(before) = before.map(|before| before.from.clone()).and_then(|from| self.take(&from)) {
            piece = before.joined(piece);
        }
        if self.pieces.get(&piece.to).is_some_and(|next| piece.can_join(next))
            && let Some(next) = self.take(&piece.to)
        {
            piece = piece.joined(next);
        }
        if self.share.take(piece.bytes()) {
            self.pieces.insert(piece.from.clone(), piece);
        }
    }

    pub(super) fn clear(&mut self) {
        self.share.give_back(self.pieces.values().map(Piece::bytes).sum());
        self.pieces.clear();
    }
}

impl Drop for Pieces {
    fn drop(&mut self) {
        self.clear();
    }
}
