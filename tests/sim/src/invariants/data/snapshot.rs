//! The contents of a cut (specific to kv): a snapshot or backup contains exactly the model's entries at the cut's log
//! indexes, plus the pending writes of locks that are on a commit list at those indexes. These contents never change,
//! and neither do their TTLs.
//!
//! A snapshot of a single hash tag covers only one shard, so the checker may not know whether that shard's locks
//! commit. A snapshot taken without a cut must have no such in-doubt lock. If a cut was taken, the checker skips reads
//! of the locked keys.

use std::collections::BTreeMap;

use kv_core::{
    command::Lifetime,
    counter,
    range::KeyRange,
    ring,
    scan::{Found, Page, PageRequest},
    state::transactions::locks::Intent,
    types::{Entry, Key, Ttl, Value},
};

use crate::invariants::model::EarlierState;

/// The property name that is reported if a snapshot or backup has the wrong contents.
pub const NAME: &str = "a cut has the model's state";

/// The entries that a snapshot or backup must contain, according to the model.
#[derive(Debug, Default)]
pub struct ExpectedContents {
    /// The expected entry of each key, with an upper bound on its remaining TTL in milliseconds if it has one.
    entries: BTreeMap<Key, (Entry, Option<u64>)>,
    /// The keys that are locked by a transaction with an unknown outcome. The outcome is unknown if the snapshot
    /// doesn't include the shard that decides whether the transaction commits.
    pub in_doubt: Vec<Key>,
    /// The counters whose groups have several members, of which at least one has committed.
    pub partial_sums: Vec<Key>,
    /// The TTL that a scan page first reported for each key, in milliseconds. Later pages must report the same TTL.
    reported_ttls: BTreeMap<Key, Option<u64>>,
}

impl ExpectedContents {
    /// Computes the expected contents of a key range in a snapshot or backup, given each shard's state at the log index
    /// that it captures. `states` must be sorted by hash range.
    ///
    /// # Errors
    /// Fails if the shards' hash ranges don't cover the key range contiguously.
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
        let mut partial_sums = Vec::new();
        for lock in locks.clone().filter(|lock| lock.intent != Intent::Keep && range.contains(lock.key.as_bytes())) {
            if let Intent::Group(group) = &lock.intent {
                let (mut sum, mut revision, mut commits, mut members) = (group.value, group.revision, group.commits, 0);
                for member in locks.clone().filter(|member| member.key == lock.key) {
                    let Intent::Add(by) = member.intent else { continue };
                    members += 1;
                    match owner(member.owner.primary) {
                        Some(primary) if primary.list.contains(&(member.owner.primary, member.id())) => {
                            (sum, revision, commits) = (sum + by, revision.max(member.revision), commits + 1);
                        }
                        Some(_) => {}
                        None => in_doubt.push(lock.key.clone()),
                    }
                }
                if commits > 0 {
                    let created = group.terms.ttl.map(Ttl::millis);
                    let ttl_millis = entries.get(&lock.key).map_or(created, |(_, ttl_millis)| *ttl_millis);
                    entries.insert(lock.key.clone(), (Entry { revision, value: counter::value_of(sum) }, ttl_millis));
                    partial_sums.extend((group.commits + members > 1).then(|| lock.key.clone()));
                }
            }
            if matches!(lock.intent, Intent::Group(_) | Intent::Add(_)) {
                continue;
            }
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
        Ok(Self { entries, in_doubt, partial_sums, ..Self::default() })
    }

    /// Returns the keys that the snapshot or backup must contain, in order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &Key> {
        self.entries.keys()
    }

    /// Returns a key's expected entry and whether it has a TTL, or `None` if the key must be absent.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<(&Entry, bool)> {
        self.entries.get(key).map(|(entry, ttl_millis)| (entry, ttl_millis.is_some()))
    }

    /// Checks the result of a get against the expected contents. Keys that are in doubt are not checked.
    ///
    /// # Errors
    /// Fails if the result differs from the model's entry.
    pub fn check_get(&self, key: &Key, found: Option<&Entry>) -> Result<(), String> {
        let expected = self.entries.get(key).map(|(entry, _)| entry);
        if found == expected || self.in_doubt.contains(key) {
            Ok(())
        } else {
            Err(format!("it has {key:?} as {found:?}, and the model as {expected:?}"))
        }
    }

    /// Checks the complete contents of a backup against the expected contents.
    ///
    /// # Errors
    /// Fails if an entry is missing, unexpected or different from the model's.
    pub fn check_all(&self, found: &BTreeMap<Key, Entry>) -> Result<(), String> {
        self.keys().chain(found.keys()).try_for_each(|key| self.check_get(key, found.get(key)))
    }

    /// Checks one page of a scan against the expected contents. The page holds either entries or aggregated totals.
    ///
    /// # Errors
    /// Fails if the page differs from the model's entries in the key range that the page covers.
    pub fn check_page(&mut self, request: &PageRequest, page: &Page) -> Result<(), String> {
        let passed = request.scan.range.clone().and(match page.next.clone() {
            Some(from) if request.scan.reverse => KeyRange { from, to: None },
            to => KeyRange { to, ..KeyRange::default() },
        });
        let is_passed = |key: &[u8]| passed.contains(key) && request.arc.contains(ring::position(key));
        if self.in_doubt.iter().any(|key| is_passed(key.as_bytes())) {
            return Ok(());
        }

        let mut expected: Vec<_> = self.entries.iter().filter(|(key, _)| is_passed(key.as_bytes())).collect();
        if request.scan.reverse {
            expected.reverse();
        }

        let value_bytes: usize = expected.iter().map(|(_, (entry, _))| entry.value.as_bytes().len()).sum();
        let has_all = if request.totals.is_some() {
            let counted = page.groups.first().map_or_default(|(_, totals)| *totals);
            counted.keys == expected.len() as u64 && counted.value_bytes == value_bytes as u64
        } else {
            page.entries.iter().map(|found| &found.key).eq(expected.iter().map(|(key, _)| *key))
        };
        if !has_all || page.arc != request.arc {
            return Err(format!("{request:?} gets {page:?}, and the model has {expected:?}"));
        }

        for (Found { key, entry, ttl_millis }, (_, (expected, ttl_millis_max))) in page.entries.iter().zip(expected) {
            let value = if request.scan.keys_only { Value::default() } else { expected.value.clone() };
            if entry.revision != expected.revision || entry.value != value {
                return Err(format!("a page has {key:?} as {entry:?}, and the model as {expected:?}"));
            }

            // The leader's clock is ahead of the time recorded in its log, so the model only knows an upper bound for
            // the TTL.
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

    /// Returns a shard state with a single key at revision 1 that expires in 5 ms.
    fn state(arc: Arc) -> EarlierState {
        let Found { key, entry, .. } = found(1, None);
        let entries = [(key, StoredEntry { place: entry.revision, entry, deadline: Some(LogTime(5_000)) })].into();
        EarlierState { arc, time: LogTime(0), entries, locks: [].into(), list: [].into() }
    }

    #[test]
    fn a_page_has_every_model_entry_and_repeats_the_first_reported_ttl() {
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
