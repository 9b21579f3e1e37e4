//! A replica's view of its tree in the key index. Lookups either block on the disk or fail with a cache miss.

use std::cell::Cell;

use bytes::Bytes;

use crate::{
    model::types::ReplicaId,
    storage::disk::{Lookup, NotRead, OwnedSpan, Scanned, Span, StateStore, StoreError},
};

/// A handle for reading one replica's checkpointed records through the key index.
pub struct Tree<'a> {
    store: &'a dyn StateStore,
    replica: ReplicaId,
    may_wait: bool,
    is_caching: Cell<bool>,
    miss: Cell<Option<Box<CacheMiss>>>,
}

/// A key index lookup that was aborted because it would have blocked on the disk.
pub(crate) struct CacheMiss {
    pub(crate) lookup: Lookup,
    /// The size of the record in bytes, as reported by [`NotRead::Cold`].
    pub(crate) record_bytes: usize,
}

impl<'a> Tree<'a> {
    /// Creates a handle to the tree of `replica`, whose lookups block on the disk if necessary.
    pub fn new(store: &'a dyn StateStore, replica: ReplicaId) -> Self {
        Self { store, replica, may_wait: true, is_caching: Cell::new(false), miss: Cell::new(None) }
    }

    /// Runs `read` against the tree of `replica`. Unless `may_wait` is set, the first cache miss aborts `read` like an
    /// error, and is returned as the inner `Err`. `read` must therefore not modify any state.
    ///
    /// # Errors
    /// Fails if the key index fails.
    #[inline]
    pub(crate) fn attempt<T>(
        store: &'a dyn StateStore,
        replica: ReplicaId,
        may_wait: bool,
        read: impl FnOnce(&Self) -> Result<T, StoreError>,
    ) -> Result<Result<T, Box<CacheMiss>>, StoreError> {
        let tree = Self { store, replica, may_wait, is_caching: Cell::new(false), miss: Cell::new(None) };
        match read(&tree) {
            Ok(found) => Ok(Ok(found)),
            Err(error) => tree.miss.into_inner().map(Err).ok_or(error),
        }
    }

    /// Allows the store to cache the records from subsequent lookups on this handle. Used for client gets.
    pub(crate) fn caching(&self) -> &Self {
        self.is_caching.set(true);
        self
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if self.may_wait {
            return self.store.get(self.replica, key);
        }
        let found = if self.is_caching.get() {
            self.store.try_get_caching(self.replica, key)
        } else {
            self.store.try_get(self.replica, key)
        };
        found.map_err(|reason| self.fail_lookup(reason, Lookup::Key(Bytes::copy_from_slice(key))))
    }

    pub(super) fn scan(&self, span: &Span<'_>) -> Result<Scanned, StoreError> {
        if self.may_wait {
            return self.store.scan_in_turn(self.replica, span);
        }
        let found = self.store.try_scan(self.replica, span);
        found.map_err(|reason| self.fail_lookup(reason, Lookup::Span(OwnedSpan::new(span))))
    }

    pub(crate) fn range(&self, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.store.range(self.replica, from, count_max)
    }

    #[cold]
    fn fail_lookup(&self, reason: NotRead, lookup: Lookup) -> StoreError {
        match reason {
            NotRead::Failed(error) => error,
            NotRead::Cold { record_bytes } => {
                self.miss.set(Some(Box::new(CacheMiss { lookup, record_bytes })));
                StoreError(String::new())
            }
        }
    }
}
