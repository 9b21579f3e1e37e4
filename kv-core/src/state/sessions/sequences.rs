//! A map keyed by write sequence number. Keys mostly arrive in ascending order, and are mostly removed in the same
//! order.
//!
//! The map is a sorted deque. Appending a new highest key and removing the lowest key need no search. Inserting or
//! removing in the middle shifts the entries on the shorter side. Unused capacity is released, because there are many
//! sessions and each may have had many open writes at some point.

use std::collections::VecDeque;

use crate::model::types::Sequence;

/// A `SequenceMap` with at most this capacity is never shrunk.
const RETAINED_CAPACITY: usize = 16;

/// An ordered map keyed by write sequence number, optimized for appending at the end and removing from the front.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SequenceMap<V> {
    rows: VecDeque<(Sequence, V)>,
}

impl<V> Default for SequenceMap<V> {
    fn default() -> Self {
        Self { rows: VecDeque::new() }
    }
}

impl<V> SequenceMap<V> {
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<&V> {
        self.find(sequence).ok().map(|at| &self.rows[at].1)
    }

    pub(crate) fn get_mut(&mut self, sequence: Sequence) -> Option<&mut V> {
        self.find(sequence).ok().map(|at| &mut self.rows[at].1)
    }

    pub(crate) fn contains(&self, sequence: Sequence) -> bool {
        self.find(sequence).is_ok()
    }

    /// Inserts a value for the sequence number, and returns the value that it replaced, if any.
    pub(crate) fn insert(&mut self, sequence: Sequence, value: V) -> Option<V> {
        match self.find(sequence) {
            Ok(at) => Some(std::mem::replace(&mut self.rows[at].1, value)),
            Err(at) if at == self.rows.len() => {
                // A short-lived client writes only once, and `VecDeque` would allocate four slots by default.
                if self.rows.capacity() == 0 {
                    self.rows.reserve_exact(1);
                }
                self.rows.push_back((sequence, value));
                None
            }
            Err(at) => {
                debug_assert!(sequence < self.rows[at].0, "the rows stay sorted");
                self.rows.insert(at, (sequence, value));
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, sequence: Sequence) -> Option<V> {
        let at = self.find(sequence).ok()?;
        let removed = self.rows.remove(at);
        self.shrink_capacity();
        removed.map(|(_, value)| value)
    }

    /// Removes the entry with the lowest sequence number if that number is below `floor`, and returns its value.
    pub(crate) fn pop_below(&mut self, floor: Sequence) -> Option<V> {
        self.rows.front().filter(|(first, _)| *first < floor)?;
        let popped = self.rows.pop_front();
        self.shrink_capacity();
        popped.map(|(_, value)| value)
    }

    pub(crate) fn last(&self) -> Option<Sequence> {
        self.rows.back().map(|(last, _)| *last)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Sequence, &V)> {
        self.rows.iter().map(|(sequence, value)| (*sequence, value))
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.rows.iter_mut().map(|(_, value)| value)
    }

    fn shrink_capacity(&mut self) {
        if self.rows.capacity() > RETAINED_CAPACITY && self.rows.len() * 8 < self.rows.capacity() {
            self.rows.shrink_to(self.rows.len() * 4);
        }
    }

    /// Returns `Ok` with the position of the sequence number, or `Err` with the position at which it would be inserted.
    fn find(&self, sequence: Sequence) -> Result<usize, usize> {
        // Fast path: nearly all lookups are at the front or the back.
        match (self.rows.front(), self.rows.back()) {
            (_, Some((last, _))) if *last < sequence => Err(self.rows.len()),
            (Some((first, _)), _) if *first == sequence => Ok(0),
            _ => self.rows.binary_search_by_key(&sequence, |(sequence, _)| *sequence),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_an_ordered_map(steps in prop::collection::vec((0_u8..6, 0_u64..40), 0..200)) {
            let mut map = SequenceMap::default();
            let mut model = BTreeMap::new();
            for (position, (what, number)) in steps.into_iter().enumerate() {
                let sequence = Sequence(number);
                match what {
                    0..=2 => prop_assert_eq!(map.insert(sequence, position), model.insert(sequence, position)),
                    3 => prop_assert_eq!(map.remove(sequence), model.remove(&sequence)),
                    4 => {
                        let below = model.first_entry().filter(|first| *first.key() < sequence).map(|first| first.remove());
                        prop_assert_eq!(map.pop_below(sequence), below);
                    }
                    _ => {
                        prop_assert_eq!(map.get_mut(sequence), model.get_mut(&sequence));
                        map.values_mut().for_each(|value| *value += 1);
                        model.values_mut().for_each(|value| *value += 1);
                    }
                }

                prop_assert!(map.iter().eq(model.iter().map(|(sequence, value)| (*sequence, value))));
                prop_assert_eq!((map.len(), map.is_empty()), (model.len(), model.is_empty()));
                prop_assert_eq!(map.last(), model.last_key_value().map(|(last, _)| *last));
                prop_assert_eq!(map.get(sequence), model.get(&sequence));
                prop_assert_eq!(map.contains(sequence), model.contains_key(&sequence));
            }
        }
    }

    #[test]
    fn the_first_insert_allocates_one_row() {
        let mut map = SequenceMap::default();
        map.insert(Sequence(1), ());
        assert_eq!(map.rows.capacity(), 1);
    }

    #[test]
    fn unused_capacity_is_released() {
        let mut map = SequenceMap::default();
        (0..1_024).for_each(|number| assert_eq!(map.insert(Sequence(number), ()), None));
        (0..1_023).for_each(|number| assert_eq!(map.pop_below(Sequence(number + 1)), Some(())));
        assert!(map.rows.capacity() <= RETAINED_CAPACITY, "there is room for {}", map.rows.capacity());
        assert_eq!(map.last(), Some(Sequence(1_023)));
    }
}
