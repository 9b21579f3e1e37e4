//! The drill: a backup is taken among transactions over shards, restored into another cluster, and judged there.
//!
//! Each transaction writes its number to new keys. The restored cluster must have all of a transaction or nothing, and
//! every one that was acknowledged before the backup began.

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

/// Number of tasks that write.
const WRITERS: usize = 4;
/// Number of keys of a transaction.
const KEYS: usize = 4;
/// Number of transactions that must succeed before the backup begins.
const TRANSACTIONS_BEFORE_BACKUP: usize = 16;

/// A backup, and what it must have.
#[derive(Debug)]
pub struct Drill {
    /// The backup.
    pub backup: Backup,
    prefix: String,
    acknowledged: BTreeSet<u64>,
}

impl Drill {
    /// Takes a backup while transactions write keys with a prefix, which must be new. The store keeps two backups.
    ///
    /// # Errors
    /// If the first transactions fail, or the backup does.
    pub async fn back_up(client: &Client, store: &Store, prefix: &str) -> backup::Result<Self> {
        let next = Cell::new(0);
        let acknowledged = RefCell::new(BTreeSet::new());
        let write = async || {
            let number: u64 = next.replace(next.get() + 1);
            let put = |all: Transaction, key| all.put(format!("{prefix}{number}/{key}"), number.to_string());
            let written = client.transact((0..KEYS).fold(Transaction::new(), put)).await;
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
            // Only transactions that were acknowledged before the backup began must be in it.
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

    /// Restores the backup into an empty cluster and judges that. Returns the number of transactions that it has.
    ///
    /// # Errors
    /// `Damaged` if the backup is wrong. Others if the restore fails.
    pub async fn restore(&self, client: &Client, store: &Store) -> backup::Result<usize> {
        store.verify(&self.backup).await?.restore(client).await?;
        let entries = client.scan_prefix(&self.prefix).stream();
        let number = |value: &[u8]| String::from_utf8_lossy(value).parse().unwrap_or(u64::MAX);
        let found: Vec<_> = entries.map_ok(|entry| number(&entry.value)).try_collect().await?;
        judge(&self.acknowledged, &found).map_err(backup::Error::Damaged)
    }
}

/// `found` has the value of each restored key.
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
