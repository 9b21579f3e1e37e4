//! A backup and restore drill. It takes a backup while cross-shard transactions are running, restores it to another
//! cluster, and checks the data there.
//!
//! Each transaction writes its own number to several new keys. The restored cluster must contain each transaction
//! either completely or not at all, and must contain every transaction that was acknowledged before the backup started.
//!
//! All transactions also read one key, so that several of them hold a lock on it during the backup. That
//! key must be restored unchanged and unlocked.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
    time::Duration,
};

use futures_util::{TryStreamExt, future::join_all};
use kv_client::{
    Client, Transaction,
    backup::{self, Backup, BackupOptions, Store},
};
use tokio::time::sleep;

/// Number of tasks that run transactions during the backup.
const WRITERS: usize = 4;
/// Number of keys that each transaction writes.
const KEYS: usize = 4;
/// Number of transactions that must succeed before the backup starts.
const TRANSACTIONS_BEFORE_BACKUP: usize = 16;
/// The value of the key that all transactions read.
const SHARED_VALUE: &str = "shared";

/// A backup taken under load, together with the transactions that it must contain.
#[derive(Debug)]
pub struct Drill {
    /// The backup that was taken under load, and that `restore` will verify.
    pub backup: Backup,
    prefix: String,
    acknowledged: BTreeSet<u64>,
}

impl Drill {
    /// Takes a backup while concurrent transactions write keys under `prefix`. The prefix must not have been used
    /// before. Only the two newest backups are kept in `store`.
    ///
    /// # Errors
    /// Fails if the backup fails, or if one of the transactions that must precede it fails.
    pub async fn back_up(client: &Client, store: &Store, prefix: &str) -> backup::Result<Self> {
        let shared = shared_key(prefix);
        client.put(&shared, SHARED_VALUE).await?;
        let read = Transaction::new().get(&shared);

        let next = Cell::new(0);
        let acknowledged = RefCell::new(BTreeSet::new());
        let write = async || {
            let number: u64 = next.replace(next.get() + 1);
            let put = |all: Transaction, key| all.put(format!("{prefix}{number}/{key}"), number.to_string());
            let written = client.transact((0..KEYS).fold(read.clone(), put)).await;
            written.map(|_| acknowledged.borrow_mut().insert(number))
        };

        let writers = (0..WRITERS).map(|_| async {
            loop {
                sleep(Duration::from_millis(if write().await.is_ok() { 1 } else { 100 })).await;
            }
        });

        let taking = async {
            for _ in 0..TRANSACTIONS_BEFORE_BACKUP {
                write().await?;
            }
            // The backup only has to contain the transactions that were acknowledged before it started.
            let acknowledged = acknowledged.borrow().clone();
            let mut options = BackupOptions::default();
            options.keep = NonZeroUsize::new(2);
            let backup = store.back_up(client, &options).await?.backup;
            Ok(Self { backup, prefix: prefix.to_owned(), acknowledged })
        };

        tokio::select! {
            _ = join_all(writers) => unreachable!("the writers go on"),
            taken = taking => taken,
        }
    }

    /// Restores the backup to an empty cluster and checks the restored data. Returns the number of transactions found.
    ///
    /// # Errors
    /// Fails with `Damaged` if the backup is incorrect, or with another error if the restore fails.
    pub async fn restore(&self, client: &Client, store: &Store) -> backup::Result<usize> {
        store.verify(&self.backup).await?.restore(client).await?;

        let shared = shared_key(&self.prefix);
        if client.get(&shared).await?.is_none_or(|entry| entry.value != SHARED_VALUE) {
            return Err(backup::Error::Damaged(format!("the shared key {shared} is missing or was changed")));
        }
        // The delete would time out if a reader's lock had been restored.
        client.delete(&shared).await?;

        let entries = client.scan_prefix(&self.prefix).stream();
        let number = |value: &[u8]| String::from_utf8_lossy(value).parse().unwrap_or(u64::MAX);
        let found: Vec<_> = entries.map_ok(|entry| number(&entry.value)).try_collect().await?;
        judge(&self.acknowledged, &found).map_err(backup::Error::Damaged)
    }
}

fn shared_key(prefix: &str) -> String {
    format!("{prefix}shared")
}

/// Checks the transactions in a restored backup, and returns their number. Every `acknowledged` transaction must be
/// present, and no transaction may be only partly present.
///
/// `found` holds the value of each restored key, which is the number of the transaction that wrote it.
fn judge(acknowledged: &BTreeSet<u64>, found: &[u64]) -> Result<usize, String> {
    let mut counts: BTreeMap<_, _> = acknowledged.iter().map(|number| (number, 0)).collect();
    found.iter().for_each(|number| *counts.entry(number).or_default() += 1);
    match counts.iter().find(|(_, count)| **count != KEYS) {
        None => Ok(counts.len()),
        Some((number, 0)) => Err(format!("the backup lacks transaction {number}, which was acknowledged before it")),
        Some((number, count)) => Err(format!("the backup has {count} of the {KEYS} keys of transaction {number}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_transaction_and_a_part_of_one_are_refused() {
        let judged = |found: &[u64]| judge(&[1].into(), found);
        assert_eq!(judged(&[1, 1, 1, 1, 3, 3, 3, 3]), Ok(2));
        assert!(judged(&[3, 3, 3, 3]).unwrap_err().contains("lacks transaction 1"));
        assert!(judged(&[1, 1, 1, 1, 3]).unwrap_err().contains("1 of the 4 keys of transaction 3"));
    }
}
