//! The contents of a cut (ours): a snapshot or a backup has exactly the model's entries at its indexes, and the writes of
//! the locks that are on a commit list there. They never change, and neither do the times to live.
//!
//! The table of one hash tag names only one shard, so the fate of its locks may be unknown here. A snapshot without a cut
//! must have no such lock. After a cut, the judge skips the reads of the locked keys.

use std::collections::BTreeMap;

use kv_core::{
    command::Lifetime,
    range::KeyRange,
    ring,
    scan::{Found, Page, PageRequest},
    state::transactions::locks::Intent,
    types::{Entry, Key, Value},
};

use crate::invariants::model::EarlierState;

/// The name of the property.
pub const NAME: &str = "a cut has the model's state";

/// The entries that a cut must have.
#[derive(Debug, Default)]
pub struct ExpectedContents {
    /// Each with the longest time that it may have to live, in milliseconds.
    entries: BTreeMap<Key, (Entry, Option<u64>)>,
    /// The keys with locks whose primary shards are not among the states.
    pub in_doubt: Vec<Key>,
    /// The times to live that pages have told.
    reported_ttls: BTreeMap<Key, Option<u64>>,
}

impl ExpectedContents {
    /// The keys of a range in the states of a cut, which are ascending by arc.
    ///
    /// # Errors
    /// If the states don't cover the range.
    pub fn of(states: &[EarlierState], range: &KeyRange) -> Result<Self, String> {
        let owner = |position| states.iter().find(|state| state.arc.contains(position));
        let has_ends = owner(range.arc().first).and(owner(range.arc().last)).is_some();
        if !has_ends || !states.is_sorted_by(|state, next| state.arc.last.next() == next.arc.first) {
            return Err(format!("its arcs are {:?}", states.iter().map(|state| state.arc).collect::<Vec<_>>()));
        }

        let mut entries = BTreeMap::new();
        for state in states {
            for (key, stored) in state.entries.iter().filter(|(key, _)| range.contains(key.as_bytes())) {
                let left_micros = stored.deadline.map(|deadline| deadline.0.saturating_sub(state.time.0));
                let ttl_millis = left_micros.map(|micros| micros.div_ceil(1_000).max(1));
                entries.insert(key.clone(), (stored.entry.clone(), ttl_millis));
            }
        }

        let mut in_doubt = Vec::new();
        let locks = states.iter().flat_map(|state| state.locks.values());
        for lock in locks.filter(|lock| lock.intent != Intent::Keep && range.contains(lock.key.as_bytes())) {
            let Some(primary) = owner(lock.owner.primary) else {
                in_doubt.push(lock.key.clone());
                continue;
            };
            if !primary.list.contains(&(lock.owner.primary, lock.id())) {
                continue;
            }
            let old = entries.remove(&lock.key);
            if let Intent::Put(value, lifetime) = &lock.intent {
                let ttl_millis = match lifetime {
                    Lifetime::Forever => None,
                    Lifetime::For(ttl) => Some(ttl.millis()),
                    Lifetime::Kept => old.and_then(|(_, ttl_millis)| ttl_millis),
                };
                entries.insert(lock.key.clone(), (Entry { revision: lock.revision, value: value.clone() }, ttl_millis));
            }
        }
        Ok(Self { entries, in_doubt, ..Self::default() })
    }

    /// Its keys.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &Key> {
        self.entries.keys()
    }

    /// A key's entry, and whether it has a time to live.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<(&Entry, bool)> {
        self.entries.get(key).map(|(entry, ttl_millis)| (entry, ttl_millis.is_some()))
    }

    /// Judges the answer to a get.
    ///
    /// # Errors
    /// If the model has another entry.
    pub fn check_get(&self, key: &Key, found: Option<&Entry>) -> Result<(), String> {
        let right = self.entries.get(key).map(|(entry, _)| entry);
        if found == right || self.in_doubt.contains(key) {
            Ok(())
        } else {
            Err(format!("it has {key:?} as {found:?}, and the model as {right:?}"))
        }
    }

    /// Judges all entries of a backup.
    ///
    /// # Errors
    /// If the model has others.
    pub fn check_all(&self, found: &BTreeMap<Key, Entry>) -> Result<(), String> {
        self.keys().chain(found.keys()).try_for_each(|key| self.check_get(key, found.get(key)))
    }

    /// Judges a page of entries or of totals.
    ///
    /// # Errors
    /// If the model has other entries among the keys that the page has passed.
    pub fn check_page(&mut self, request: &PageRequest, page: &Page) -> Result<(), String> {
        let passed = request.scan.range.clone().and(match page.next.clone() {
            Some(from) if request.scan.reverse => KeyRange { from, to: None },
            to => KeyRange { to, ..KeyRange::default() },
        });
        let is_passed = |key: &[u8]| passed.contains(key) && request.arc.contains(ring::position(key));
        if self.in_doubt.iter().any(|key| is_passed(key.as_bytes())) {
            return Ok(());
        }

        let mut right: Vec<_> = self.entries.iter().filter(|(key, _)| is_passed(key.as_bytes())).collect();
        if request.scan.reverse {
            right.reverse();
        }

        let value_bytes: usize = right.iter().map(|(_, (entry, _))| entry.value.as_bytes().len()).sum();
        let has_all = if request.totals.is_some() {
            let counted = page.groups.first().map(|(_, totals)| *totals).unwrap_or_default();
            counted.keys == right.len() as u64 && counted.value_bytes == value_bytes as u64
        } else {
            page.entries.iter().map(|found| &found.key).eq(right.iter().map(|(key, _)| *key))
        };
        if !has_all || page.arc != request.arc {
            return Err(format!("{request:?} gets {page:?}, and the model has {right:?}"));
        }

        for (Found { key, entry, ttl_millis }, (_, (right, ttl_millis_max))) in page.entries.iter().zip(right) {
            let value = if request.scan.keys_only { Value::default() } else { right.value.clone() };
            if entry.revision != right.revision || entry.value != value {
                return Err(format!("a page has {key:?} as {entry:?}, and the model as {right:?}"));
            }

            // The leader's clock is ahead of the time in its log, so the model knows only a bound.
            let first = *self.reported_ttls.entry(key.clone()).or_insert(*ttl_millis);
            if ttl_millis.is_some() != ttl_millis_max.is_some() || ttl_millis > ttl_millis_max || *ttl_millis != first {
                return Err(format!("{key:?} lives {ttl_millis:?} ms, at first {first:?}, at most {ttl_millis_max:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_core::{
        scan::Scan,
        shard_map::Arc,
        state::record::codec::StoredEntry,
        types::{LogTime, Position, Revision},
    };

    use super::*;

    fn found(revision: u64, ttl_millis: Option<u64>) -> Found {
        let entry = Entry { revision: Revision(revision), value: Value::default() };
        Found { key: Key::new("a").unwrap(), entry, ttl_millis }
    }

    /// One key of revision 1, with 5 ms to live.
    fn state(arc: Arc) -> EarlierState {
        let Found { key, entry, .. } = found(1, None);
        let entries = [(key, StoredEntry { entry, deadline: Some(LogTime(5_000)) })].into();
        EarlierState { arc, time: LogTime(0), entries, locks: [].into(), list: [].into() }
    }

    #[test]
    fn a_page_has_each_entry_of_the_model_and_its_first_time_to_live() {
        let mut contents = ExpectedContents::of(&[state(Arc::RING)], &KeyRange::default()).unwrap();
        let request = PageRequest {
            scan: Scan::default(),
            arc: Arc::RING,
            count_max: 9,
            bytes_max: 99,
            entry_bytes_max: None,
            totals: None,
        };
        let page = |entries| Page { arc: Arc::RING, entries, next: None, left_out: None, groups: Vec::new() };

        assert_eq!(contents.check_page(&request, &page(vec![found(1, Some(4))])), Ok(()));
        for wrong in [vec![], vec![found(2, Some(4))], vec![found(1, Some(3))], vec![found(1, None)]] {
            assert!(contents.check_page(&request, &page(wrong.clone())).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_gap_in_the_ring_is_refused() {
        let states = [Arc { last: Position(5), ..Arc::RING }, Arc { first: Position(7), ..Arc::RING }].map(state);
        assert!(ExpectedContents::of(&states, &KeyRange::default()).is_err());
    }
}
