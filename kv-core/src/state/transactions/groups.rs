//! Counter groups, in which cross-shard transactions increment one counter concurrently.
//!
//! A *group* is a write lock on a counter. Each *member* is one transaction's own lock, which holds its amount.
//!
//! - An increment joins an open group if it has the same sign, bounds and TTL, and if it would be within its bounds even
//!   after all other members. So any subset of the members can commit, in any order.
//! - Otherwise the increment conflicts with the group. Only a counter without a group rejects an increment, so a
//!   rejection always reports a true value.
//! - The first `Finish` of a member closes the group, and the last one writes the counter. A counter in the primary shard
//!   joins and finishes within its `Decide`. That doesn't prolong the group, so it is allowed even in a closed one.
//!
//! Members finish in a different order than they commit, so the sums in between may never have been true. That is why
//! reads wait for the whole group, and why watches get a single event.
//!
//! Invariant: a stored revision has only one value. Each member has its own revision, and a snapshot gives a partial sum
//! the highest revision among its members. A group with several commits is therefore written at a new revision.

use std::collections::BTreeMap;

use super::locks::{Intent, KeyLock};
use crate::model::{
    codec::{Decoded, Reader, put_u8, put_u64, put_varint},
    command::{Lifetime, counter, transaction::Addition},
    types::{Revision, Value},
};

/// The shared state of the transactions that are incrementing one counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CounterGroup {
    /// The first member's increment. All members have its sign, bounds and TTL.
    pub terms: Addition,
    /// Whether the counter didn't exist when the group began. A locked key can't be created or expire.
    pub is_new: bool,
    /// Whether a member has finished. No `Prepare` joins a closed group, which bounds the wait for it.
    pub is_closed: bool,
    /// The counter's stored value, plus the amounts of the members that finished as committed.
    pub value: i64,
    /// The value that the counter gets if all remaining members commit.
    pub reserved: i64,
    /// Number of members that finished as committed.
    pub commits: u64,
    /// The highest revision among the members that finished as committed.
    pub revision: Revision,
}

impl CounterGroup {
    /// Creates a group without members, for a counter whose value is `stored`.
    pub(super) fn new(terms: Addition, stored: Option<i64>) -> Self {
        let (value, is_new) = (stored.unwrap_or(0), stored.is_none());
        Self { terms, is_new, is_closed: false, value, reserved: value, commits: 0, revision: Revision(0) }
    }

    /// Returns whether `addition` has the group's terms, and stays within its bounds whichever members commit.
    pub(crate) fn admits(&self, addition: Addition) -> bool {
        self.terms.has_terms_of(addition) && counter::add_to(self.reserved, addition.by, addition.bounds).is_ok()
    }

    pub(super) fn reserve(&mut self, by: i64) {
        self.reserved = self.reserved.saturating_add(by);
    }

    pub(super) fn cancel(&mut self, by: i64) {
        self.reserved = self.reserved.saturating_sub(by);
    }

    /// Adds the reserved amount of a committed member, whose revision is `revision`.
    pub(super) fn commit(&mut self, by: i64, revision: Revision) {
        self.value = self.value.saturating_add(by);
        self.commits = self.commits.saturating_add(1);
        self.revision = self.revision.max(revision);
    }

    /// Returns the put that applies the committed members, or `None` if there are none.
    pub(super) fn put(&self) -> Option<(Value, Lifetime)> {
        let lifetime = self.terms.ttl.filter(|_| self.is_new).map_or(Lifetime::Kept, Lifetime::For);
        (self.commits > 0).then(|| (counter::value_of(self.value), lifetime))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.terms.encode(out);
        put_u8(out, self.is_new.into());
        put_u8(out, self.is_closed.into());
        put_u64(out, self.value.cast_unsigned());
        put_u64(out, self.reserved.cast_unsigned());
        put_varint(out, self.commits);
        put_varint(out, self.revision.0);
    }

    pub(super) fn decode(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self {
            terms: Addition::decode(reader)?,
            is_new: reader.bool()?,
            is_closed: reader.bool()?,
            value: reader.u64()?.cast_signed(),
            reserved: reader.u64()?.cast_signed(),
            commits: reader.varint()?,
            revision: Revision(reader.varint()?),
        })
    }
}

/// Returns the writes that a snapshot or backup must apply because of its `locks`, at most one for each key. A group
/// becomes a put of its finished members and of those that satisfy `is_committed`. `locks` may have duplicates.
pub(crate) fn committed_writes<'a>(
    locks: impl Iterator<Item = &'a KeyLock>,
    is_committed: impl Fn(&KeyLock) -> bool,
) -> Vec<KeyLock> {
    let locks: BTreeMap<_, _> = locks.map(|lock| (lock.id(), lock)).collect();
    let mut groups = BTreeMap::new();
    let mut writes = Vec::new();
    // A group has a lower revision than its members, so it comes first.
    for lock in locks.into_values() {
        match &lock.intent {
            Intent::Group(group) => drop(groups.insert(&lock.key, (lock, group.clone()))),
            _ if !is_committed(lock) => {}
            Intent::Add(by) => drop(groups.entry(&lock.key).and_modify(|(_, group)| group.commit(*by, lock.revision))),
            _ => writes.push(lock.clone()),
        }
    }

    writes.extend(groups.into_values().filter_map(|(lock, group)| {
        let (value, lifetime) = group.put()?;
        point!(CutHadAPartialSum if group.commits > 1);
        Some(KeyLock { revision: group.revision, intent: Intent::Put(value, lifetime), ..lock.clone() })
    }));
    writes
}
