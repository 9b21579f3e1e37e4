//! Backups are complete and atomic (specific to kv): a backup contains every write that was committed before it
//! started, no write that was never committed, and no partial transaction.
//!
//! A backup *contains* a write if it has the key at that version or a later one. An absent key can match several
//! versions. The checker therefore starts with the earliest matching version, and only advances to later ones when a
//! transaction requires it.
//!
//! The members of a counter group commute, so a backup may have any of their concurrent commits, and its sum may match
//! no version. Such counters are left to [`super::snapshot`], which computes the exact sum.

use std::collections::BTreeMap;

use kv_core::{
    command::{Transacted, Transaction},
    range::KeyRange,
    types::{Entry, Key, Revision},
};
use kv_judge::history::Moment;

use crate::invariants::facts::versions::{Versions, count_before};

/// The name under which violations of backup completeness are reported.
pub const COMPLETE: &str = "a backup has every write from before it";
/// The name under which violations of backup atomicity are reported.
pub const ATOMIC: &str = "a backup tears no transaction";

/// Checks that backups are complete and atomic, by tracking the writes of all committed transactions.
#[derive(Debug, Default)]
pub struct BackupChecker {
    transactions: Vec<Vec<(Key, Revision)>>,
}

impl BackupChecker {
    /// Records the writes of a transaction, if it committed.
    pub fn ran(&mut self, transaction: &Transaction, outcome: &Transacted) {
        if let Transacted::Committed { revisions, .. } = outcome {
            let keys = transaction.mutations.iter().map(|mutation| mutation.key.clone());
            let keys = keys.chain(transaction.increments.iter().map(|increment| increment.key.clone()));
            self.transactions.push(keys.zip(revisions.iter().copied()).filter(|(_, at)| *at > Revision(0)).collect());
        }
    }

    /// Adds `writes` to the most recently recorded transaction. A transaction can include a topic command, such as a
    /// publish, and these are the keys that the command wrote.
    pub fn also_wrote(&mut self, writes: &[(Key, Revision)]) {
        self.transactions.last_mut().into_iter().for_each(|last| last.extend_from_slice(writes));
    }

    /// Checks the entries of a backup that started at `began` against the true version history of all keys.
    ///
    /// # Errors
    /// Returns the name of the violated property and a description of the evidence.
    pub fn check(
        &self,
        versions: &Versions,
        began: Moment,
        entries: Vec<(Key, Entry)>,
        partial_sums: &[Key],
    ) -> Result<(), (&'static str, String)> {
        let mut backup = BTreeMap::new();
        for (key, entry) in entries {
            if versions.of(&key).is_empty() || backup.insert(key.clone(), entry).is_some() {
                return Err((COMPLETE, format!("it has {key:?} twice, or nobody has written that key")));
            }
        }

        // Finds the smallest number of a key's changes, at least `least`, after which the key matches the backup.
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
        for (key, all) in versions.within(&all_keys).filter(|(key, _)| !partial_sums.contains(key)) {
            counts.insert(key, fit(key, count_before(all, began)).map_err(|what| (COMPLETE, what))?);
        }

        // A backup that contains one write of a transaction must contain all of them. Advancing one key can pull in
        // part of another transaction, so repeat until no transaction is partial.
        let count_with = |(key, revision): &(Key, Revision)| {
            versions.of(key).partition_point(|version| version.change.revision < *revision) + 1
        };
        loop {
            let has = |write: &(Key, Revision)| counts[&write.0] >= count_with(write);
            let is_known = |write: &&(Key, Revision)| !partial_sums.contains(&write.0);
            let mut begun = self.transactions.iter().filter(|writes| writes.iter().filter(is_known).any(has));
            let Some((writes, missing)) =
                begun.find_map(|all| Some((all, all.iter().filter(is_known).find(|write| !has(write))?)))
            else {
                return Ok(());
            };
            let later = fit(&missing.0, count_with(missing));
            counts.insert(
                &missing.0,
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

    /// Checks a backup against the [`two_keys`] test history, and returns the name of the violated property, if any.
    ///
    /// `began` is the backup's start time, and `backup` lists its (key, revision) pairs. `together` lists the writes
    /// that belong to a single transaction.
    fn violated_property(
        began: u64,
        together: &[(&'static str, u64)],
        backup: &[(&'static str, u64)],
    ) -> Option<&'static str> {
        let put = |&(key, revision): &(&'static str, u64)| event(EventKind::Put, key, revision);
        let checker =
            BackupChecker { transactions: vec![together.iter().map(put).map(|put| (put.key, put.revision)).collect()] };
        let entries = backup.iter().map(put).map(|put| (put.key, Entry { revision: put.revision, value: put.value }));
        checker.check(&two_keys(), at(began), entries.collect(), &[]).err().map(|(property, _)| property)
    }

    #[test]
    fn a_backup_may_contain_any_version_since_it_started() {
        for backup in [&[("a", 1), ("b", 2)][..], &[("a", 1), ("b", 4)], &[("b", 2)]] {
            assert_eq!(violated_property(25, &[], backup), None, "{backup:?}");
        }
    }

    #[test]
    fn a_stale_missing_duplicate_or_invented_entry_is_rejected() {
        for backup in
            [&[("a", 1), ("b", 2)][..], &[("a", 3)], &[("b", 2), ("b", 2)], &[("b", 3)], &[("b", 2), ("c", 1)]]
        {
            assert_eq!(violated_property(35, &[], backup), Some(COMPLETE), "{backup:?}");
        }
        assert_eq!(violated_property(55, &[], &[("a", 3), ("b", 4)]), Some(COMPLETE), "a deleted key is back");
    }

    #[test]
    fn a_partial_transaction_is_rejected() {
        let together = [("a", 3), ("b", 4)];
        assert_eq!(violated_property(25, &together, &together), None);
        assert_eq!(violated_property(5, &together, &[("b", 4)]), None, "`a` was deleted since");
        assert_eq!(violated_property(5, &together, &[("b", 2)]), None, "`a` was not written yet");
        for backup in [&[("a", 3), ("b", 2)][..], &[("a", 1), ("b", 4)], &[("b", 2)]] {
            assert_eq!(violated_property(25, &together, backup), Some(ATOMIC), "{backup:?}");
        }
    }
}
