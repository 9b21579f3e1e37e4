//! Counter groups in the reference model.

use kv_core::{
    command::{
        Increment, Lifetime, Transaction,
        transaction::Addition,
        two_phase::{LockId, TransactionId},
    },
    counter,
    state::transactions::{
        groups::CounterGroup,
        locks::{Intent, KeyLock},
    },
    types::{Key, Revision},
};

use super::Shard;
use crate::invariants::{facts::counters, model::Effect};

/// Returns the transaction's increment of `key`, unless that is zero or the transaction reads the counter.
pub(super) fn blind_increment<'a>(transaction: &'a Transaction, key: &Key) -> Option<&'a Increment> {
    // The lock on a range's lower bound carries the range lock, even if the range is empty.
    let is_scanned = transaction
        .ranges
        .iter()
        .any(|range| range.from == *key || (range.from.as_bytes()..&range.to).contains(&key.as_bytes()));
    let is_read =
        is_scanned || transaction.reads.contains(key) || transaction.requirements.iter().any(|(other, _)| other == key);
    transaction.increments.iter().find(|increment| increment.key == *key && increment.by != 0 && !is_read)
}

impl Shard {
    /// Returns the counter group on `key`, and its lock.
    pub(super) fn group(&self, key: &Key) -> Option<(&KeyLock, &CounterGroup)> {
        self.locks.values().find_map(|lock| match &lock.intent {
            Intent::Group(group) if lock.key == *key => Some((lock, &**group)),
            _ => None,
        })
    }

    /// Returns the owner and the amount of each member of the counter group on `key`.
    pub(super) fn members(&self, key: &Key) -> impl Iterator<Item = (TransactionId, i64)> {
        self.locks.values().filter_map(move |lock| match lock.intent {
            Intent::Add(by) if lock.key == *key => Some((lock.owner, by)),
            _ => None,
        })
    }

    /// Returns whether the counter has a group with the terms of `increment`, which could commit after all members.
    pub(super) fn fits_group(&self, Increment { key, by, bounds, ttl }: &Increment) -> bool {
        self.group(key).is_some_and(|(_, CounterGroup { terms, value, .. })| {
            let after_all = self.members(key).fold(*value, |sum, (_, by)| sum + by);
            (terms.by < 0, terms.bounds, terms.ttl) == (*by < 0, *bounds, *ttl)
                && counters::sum(Some(&counter::value_of(after_all)), *by, *bounds).is_ok()
        })
    }

    pub(super) fn join_group(&mut self, owner: TransactionId, &Increment { ref key, by, bounds, ttl }: &Increment) {
        if self.group(key).is_none() {
            let stored =
                self.entries.get(key).map(|old| counter::parse(old.entry.value.as_bytes()).expect("it was added to"));
            let value = stored.unwrap_or(0);
            let group = CounterGroup {
                terms: Addition { by, bounds, ttl },
                is_new: stored.is_none(),
                is_closed: false,
                value,
                reserved: value,
                commits: 0,
                revision: Revision(0),
            };
            self.take_lock(key, owner, Intent::Group(Box::new(group)), None);
        }
        self.take_lock(key, owner, Intent::Add(by), None);
        self.update_group(key, |_| {});
    }

    /// Records that a member, whose lock is already gone, committed or aborted.
    pub(super) fn finish_member(&mut self, key: &Key, id: LockId, by: i64, commits: bool) {
        self.effects.push(Effect::MemberFinished(id, commits));
        self.update_group(key, |group| {
            if commits {
                group.value += by;
                group.commits += 1;
                group.revision = group.revision.max(id.revision);
            }
        });
    }

    pub(super) fn update_group(&mut self, key: &Key, update: impl FnOnce(&mut CounterGroup)) {
        let Some((lock, group)) = self.group(key) else { return };
        let mut group = group.clone();
        update(&mut group);
        group.reserved = self.members(key).fold(group.value, |sum, (_, by)| sum + by);
        self.set_lock(lock.id(), Some(KeyLock { intent: Intent::Group(Box::new(group)), ..lock.clone() }));
    }

    /// Ends the counter group on `key` if it has no members.
    pub(super) fn end_group(&mut self, key: &Key) {
        let Some((lock, group)) = self.group(key).filter(|_| self.members(key).next().is_none()) else { return };
        let lifetime = match group.terms.ttl {
            Some(ttl) if !self.entries.contains_key(key) => Lifetime::For(ttl),
            _ => Lifetime::Kept,
        };
        let revision = if group.commits > 1 { self.header.revision.next() } else { group.revision };
        let intent = Intent::Put(counter::value_of(group.value), lifetime);
        self.release(lock.id(), KeyLock { revision, intent, ..lock.clone() }, group.commits > 0);
    }
}
