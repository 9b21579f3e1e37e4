//! A backup is complete and atomic (ours): it has every write that was committed before it began, no write that never
//! was, and no part of a transaction without the rest.
//!
//! A backup *has* a write if its key is there in that version or a later one. An absent key fits several versions. So
//! the judge takes the earliest that fits, and moves on to later ones only as far as transactions force it.

use std::collections::BTreeMap;

use kv_core::{
    command::{Transacted, Transaction},
    range::KeyRange,
    types::{Entry, Key, Revision},
};
use kv_judge::history::Moment;

use crate::invariants::facts::versions::{Versions, count_before};

/// The name of the first property.
pub const COMPLETE: &str = "a backup has every write from before it";
/// The name of the second.
pub const ATOMIC: &str = "a backup tears no transaction";

/// The writes of all committed transactions.
#[derive(Debug, Default)]
pub struct BackupChecker {
    transactions: Vec<Vec<(Key, Revision)>>,
}

impl BackupChecker {
    /// A transaction has its outcome.
    pub fn ran(&mut self, transaction: &Transaction, outcome: &Transacted) {
        if let Transacted::Committed { revisions, .. } = outcome {
            let keys = transaction.mutations.iter().map(|mutation| mutation.key.clone());
            let keys = keys.chain(transaction.increments.iter().map(|(key, _)| key.clone()));
            self.transactions.push(keys.zip(revisions.iter().copied()).filter(|(_, at)| *at > Revision(0)).collect());
        }
    }

    /// The last transaction has also made these changes in a topic.
    pub fn also_wrote(&mut self, writes: &[(Key, Revision)]) {
        self.transactions.last_mut().into_iter().for_each(|last| last.extend_from_slice(writes));
    }

    /// Judges the entries of a backup that began at a moment, by the true versions.
    ///
    /// # Errors
    /// The property that does not hold, and the evidence.
    pub fn judge(
        &self,
        versions: &Versions,
        began: Moment,
        entries: Vec<(Key, Entry)>,
    ) -> Result<(), (&'static str, String)> {
        let mut backup = BTreeMap::new();
        for (key, entry) in entries {
            if versions.of(&key).is_empty() || backup.insert(key.clone(), entry).is_some() {
                return Err((COMPLETE, format!("it has {key:?} twice, or nobody has written that key")));
            }
        }

        // The least number of a key's changes, from `least` on, that leave it as the backup has it.
        let fit = |key: &Key, least: usize| {
            let all = versions.of(key);
            let found = backup.get(key).map(|entry: &Entry| (entry.revision, &entry.value));
            let after = |count: usize| all[..count].last().filter(|version| version.exists());
            let count = (least..=all.len())
                .find(|count| after(*count).map(|version| (version.change.revision, &version.change.value)) == found);
            count.ok_or_else(|| format!("it has {key:?} as {found:?}, and so lacks {:?}", all[..least].last()))
        };

        let mut counts = BTreeMap::new();
        let all_keys = KeyRange::default();
        for (key, all) in versions.within(&all_keys) {
            counts.insert(key, fit(key, count_before(all, began)).map_err(|what| (COMPLETE, what))?);
        }

        // A backup with one write of a transaction must have all of them. Raising one key's count can bring in a part
        // of another transaction, so the loop goes on until none is partial.
        let count_with = |(key, revision): &(Key, Revision)| {
            versions.of(key).partition_point(|version| version.change.revision <= *revision)
        };
        loop {
            let has = |write: &(Key, Revision)| counts[&write.0] >= count_with(write);
            let mut begun = self.transactions.iter().filter(|writes| writes.iter().any(has));
            let Some((writes, lacking)) = begun.find_map(|all| Some((all, all.iter().find(|write| !has(write))?)))
            else {
                return Ok(());
            };
            let later = fit(&lacking.0, count_with(lacking));
            counts.insert(
                &lacking.0,
                later.map_err(|what| (ATOMIC, format!("it has a part of {writes:?}, but {what}")))?,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_core::watch::EventKind;

    use super::*;
    use crate::invariants::facts::versions::testing::{at, event, two_keys};

    /// The property that a backup breaks, if these writes of [`two_keys`] are one transaction.
    fn broken(began: u64, together: &[(&'static str, u64)], backup: &[(&'static str, u64)]) -> Option<&'static str> {
        let put = |&(key, revision): &(&'static str, u64)| event(EventKind::Put, key, revision);
        let judge =
            BackupChecker { transactions: vec![together.iter().map(put).map(|put| (put.key, put.revision)).collect()] };
        let entries = backup.iter().map(put).map(|put| (put.key, Entry { revision: put.revision, value: put.value }));
        judge.judge(&two_keys(), at(began), entries.collect()).err().map(|(property, _)| property)
    }

    #[test]
    fn a_backup_may_have_any_version_from_its_beginning_on() {
        for backup in [&[("a", 1), ("b", 2)][..], &[("a", 1), ("b", 4)], &[("b", 2)]] {
            assert_eq!(broken(25, &[], backup), None, "{backup:?}");
        }
    }

    #[test]
    fn an_old_missing_doubled_or_invented_entry_is_refused() {
        for backup in
            [&[("a", 1), ("b", 2)][..], &[("a", 3)], &[("b", 2), ("b", 2)], &[("b", 3)], &[("b", 2), ("c", 1)]]
        {
            assert_eq!(broken(35, &[], backup), Some(COMPLETE), "{backup:?}");
        }
        assert_eq!(broken(55, &[], &[("a", 3), ("b", 4)]), Some(COMPLETE), "a deleted key is back");
    }

    #[test]
    fn a_part_of_a_transaction_is_refused() {
        let together = [("a", 3), ("b", 4)];
        assert_eq!(broken(25, &together, &together), None);
        assert_eq!(broken(5, &together, &[("b", 4)]), None, "`a` was deleted since");
        assert_eq!(broken(5, &together, &[("b", 2)]), None, "`a` was not written yet");
        for backup in [&[("a", 3), ("b", 2)][..], &[("a", 1), ("b", 4)], &[("b", 2)]] {
            assert_eq!(broken(25, &together, backup), Some(ATOMIC), "{backup:?}");
        }
    }
}
