//! The index on redb.
//!
//! Each write is a transaction, but hardly any is durable: syncs would compete with the log's, and the index guarantees
//! nothing. After a crash redb recovers the last durable state, which is an older index, as its mark says, or an empty
//! one. The database is synced when it is closed, and once in [`COMMITS_MAX`] transactions, because redb keeps each one
//! in memory until then.

use std::{
    collections::BTreeSet,
    fs, io,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Span},
    types::ReplicaId,
};
use redb::{
    CommitError, DatabaseError, Durability, ReadableDatabase, ReadableTable, StorageError, TableDefinition, TableError,
    TableHandle, TransactionError, WriteTransaction,
};

use super::{Call, Database, Problem, span::Gathered, tree_name, tree_replica};

/// An empty table with this name is the note.
const HAS_STUBS: &str = "has stubs";
const FILE: &str = "index.redb";
/// One of this many transactions is durable. redb remembers the others until then, with about 40 bytes each: at most
/// 2.5 MiB. A checkpoint takes at least two transactions, so a sync happens about every 30,000 checkpoints, or after 16
/// million records.
const COMMITS_MAX: u32 = 65_536;

pub(super) struct RedbEngine {
    database: redb::Database,
    /// Transactions since the last durable one, and their limit.
    commits: AtomicU32,
    commits_max: u32,
    /// The existing trees. A transaction would create a missing table.
    trees: BTreeSet<ReplicaId>,
}

impl RedbEngine {
    pub(super) fn open(directory: &Path, cache_bytes: usize) -> Result<Self, Problem> {
        fs::create_dir_all(directory)?;
        Self::of(redb::Database::builder().set_cache_size(cache_bytes).create(directory.join(FILE))?, COMMITS_MAX)
    }

    fn of(database: redb::Database, commits_max: u32) -> Result<Self, Problem> {
        let transaction = database.begin_read()?;
        let tables = transaction.list_tables()?;
        let trees = tables.filter_map(|table| tree_replica(table.name())).collect();
        Ok(Self { database, commits: AtomicU32::new(0), commits_max, trees })
    }

    fn check(&self, tree: ReplicaId) -> Result<(), Problem> {
        if self.trees.contains(&tree) { Ok(()) } else { Err(Problem::NoTree) }
    }

    fn update(&self, work: impl FnOnce(&WriteTransaction) -> Result<(), Problem>) -> Result<(), Problem> {
        let mut transaction = self.database.begin_write()?;
        let is_durable = self.commits.load(Ordering::Relaxed) + 1 >= self.commits_max;
        if !is_durable {
            transaction.set_durability(Durability::None)?;
        }
        work(&transaction)?;
        transaction.commit()?;
        // Only one thread writes.
        let commits = if is_durable { 0 } else { self.commits.load(Ordering::Relaxed) + 1 };
        self.commits.store(commits, Ordering::Relaxed);
        Ok(())
    }
}

/// Finds the system's error in an error of redb.
pub(super) fn system_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a io::Error> {
    let storage = match error.downcast_ref() {
        Some(DatabaseError::Storage(error)) => Some(error),
        _ => None,
    };
    let storage = storage.or_else(|| match error.downcast_ref() {
        Some(TransactionError::Storage(error)) => Some(error),
        _ => None,
    });
    let storage = storage.or_else(|| match error.downcast_ref() {
        Some(TableError::Storage(error)) => Some(error),
        _ => None,
    });
    let storage = storage.or_else(|| match error.downcast_ref() {
        Some(CommitError::Storage(error)) => Some(error),
        _ => None,
    });
    match storage.or_else(|| error.downcast_ref()) {
        Some(StorageError::Io(error)) => Some(error),
        _ => None,
    }
}

fn table(name: &str) -> TableDefinition<'_, &'static [u8], &'static [u8]> {
    TableDefinition::new(name)
}

impl Database for RedbEngine {
    fn trees(&self) -> Vec<ReplicaId> {
        self.trees.iter().copied().collect()
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, Problem> {
        Ok(self.get_many(tree, &[key])?.pop().flatten())
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Problem> {
        self.check(tree)?;
        let records = self.database.begin_read()?.open_table(table(&tree_name(tree)))?;
        let copied = |key: &&[u8]| Ok(records.get(*key)?.map(|value| Bytes::copy_from_slice(value.value())));
        keys.iter().map(copied).collect()
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.check(tree)?;
        let records = self.database.begin_read()?.open_table(table(&tree_name(tree)))?;
        let records = records.range(from..)?.take(count_max);
        records
            .map(|record| {
                let (key, value) = record?;
                Ok((Bytes::copy_from_slice(key.value()), Bytes::copy_from_slice(value.value())))
            })
            .collect()
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.check(tree)?;
        let records = self.database.begin_read()?.open_table(table(&tree_name(tree)))?;
        let (mut within, mut gathered) = (records.range(span.from..span.to.max(span.from))?, Gathered::new(span));
        while let Some((key, value)) = if span.reverse { within.next_back() } else { within.next() }.transpose()?
            && gathered.add(key.value(), value.value())
        {}
        Ok(gathered.records)
    }

    fn each(&self, tree: ReplicaId, call: &mut Call<'_>) -> Result<(), Problem> {
        self.check(tree)?;
        let records = self.database.begin_read()?.open_table(table(&tree_name(tree)))?;
        for record in records.iter()? {
            let (key, value) = record?;
            call(key.value(), value.value())?;
        }
        Ok(())
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), Problem> {
        self.check(tree)?;
        self.update(|transaction| {
            let mut records = transaction.open_table(table(&tree_name(tree)))?;
            for (key, value) in changes {
                match value {
                    Some(value) => records.insert(*key, *value)?,
                    None => records.remove(*key)?,
                };
            }
            Ok(())
        })
    }

    fn reset(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.trees.remove(&tree);
        self.update(|transaction| {
            let name = tree_name(tree);
            transaction.delete_table(table(&name))?;
            transaction.open_table(table(&name))?;
            Ok(())
        })?;
        self.trees.insert(tree);
        Ok(())
    }

    fn remove(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.trees.remove(&tree);
        self.update(|transaction| {
            transaction.delete_table(table(&tree_name(tree)))?;
            Ok(())
        })
    }

    fn may_have_stubs(&self) -> Result<bool, Problem> {
        let transaction = self.database.begin_read()?;
        Ok(transaction.list_tables()?.any(|table| table.name() == HAS_STUBS))
    }

    fn note_stubs(&self) -> Result<(), Problem> {
        self.update(|transaction| {
            transaction.open_table(table(HAS_STUBS))?;
            Ok(())
        })
    }
}

impl Drop for RedbEngine {
    fn drop(&mut self) {
        // Transactions are durable by default, and make all earlier ones durable as well.
        let synced =
            self.database.begin_write().map_err(Problem::from).and_then(|transaction| Ok(transaction.commit()?));
        if let Err(problem) = synced {
            let reason = problem.reason();
            tracing::warn!(%reason, "the key index can't be synced; it will be rebuilt");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, atomic::AtomicUsize};

    use redb::{StorageBackend, backends::InMemoryBackend};

    use super::*;

    /// Counts syncs.
    #[derive(Debug)]
    struct Counting {
        memory: InMemoryBackend,
        syncs: Arc<AtomicUsize>,
    }

    impl StorageBackend for Counting {
        fn len(&self) -> io::Result<u64> {
            self.memory.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.memory.read(offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.memory.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.syncs.fetch_add(1, Ordering::Relaxed);
            self.memory.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.memory.write(offset, data)
        }
    }

    #[test]
    fn one_of_many_transactions_is_synced() {
        let syncs = Arc::new(AtomicUsize::new(0));
        let backend = Counting { memory: InMemoryBackend::new(), syncs: Arc::clone(&syncs) };
        let mut engine = RedbEngine::of(redb::Database::builder().create_with_backend(backend).unwrap(), 10).unwrap();
        let tree = ReplicaId(7);
        let mut synced = Vec::new();
        for number in 1..=35_u8 {
            let before = syncs.load(Ordering::Relaxed);
            match number {
                1 => engine.reset(tree).unwrap(),
                _ => engine.write(tree, &[(&[number], Some(b"1"))]).unwrap(),
            }
            if syncs.load(Ordering::Relaxed) > before {
                synced.push(number);
            }
        }
        assert_eq!(synced, [10, 20, 30]);
        assert_eq!(engine.range(tree, b"", 99).unwrap().len(), 34);
    }
}
