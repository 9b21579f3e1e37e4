//! A list that finds the open connections or streams of a port without keeping them alive.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, Weak},
};

use crate::support::locks::lock;

/// The values that were added and haven't been dropped yet, oldest first.
pub(crate) struct WeakList<T>(Mutex<VecDeque<Weak<T>>>);

impl<T> WeakList<T> {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Appends `value`, in amortized constant time.
    pub(crate) fn add(&self, value: &Arc<T>) {
        let mut list = lock(&self.0);
        // Prune only when the list would have to grow, and then leave as much free space as the next pass will scan.
        if list.len() == list.capacity() {
            list.retain(|value| value.strong_count() > 0);
            let live = list.len();
            list.reserve(live);
        }
        list.push_back(Arc::downgrade(value));
    }

    /// Returns all values, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        let mut list = lock(&self.0);
        list.retain(|value| value.strong_count() > 0);
        list.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the oldest value that satisfies `predicate`, which runs under the list's lock. Also prunes dropped
    /// values from the front, so that later calls don't scan them again.
    pub(crate) fn find(&self, predicate: impl Fn(&Arc<T>) -> bool) -> Option<Arc<T>> {
        let mut list = lock(&self.0);
        while list.pop_front_if(|value| value.strong_count() == 0).is_some() {}
        list.iter().filter_map(Weak::upgrade).find(predicate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_values_are_skipped_and_do_not_accumulate() {
        let list = WeakList::new();
        let mut kept: Vec<_> = (0..7).map(Arc::new).inspect(|value| list.add(value)).collect();
        for short_lived in 7..10_000 {
            list.add(&Arc::new(short_lived));
        }
        assert!(lock(&list.0).capacity() <= 4 * kept.len());

        kept.remove(0);
        assert_eq!(list.find(|value| **value % 2 == 0), Some(Arc::new(2)));
        assert_eq!(list.all(), kept);
    }
}
