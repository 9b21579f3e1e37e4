//! Snapshots of a [`MemoryKv`], implemented by copying the key range.

use std::sync::Mutex;

use futures_util::future::BoxFuture;
use kv_core::{range::KeyRange, snapshot::Loss};
use tokio::time::Instant;

use super::{MemoryKv, store::Store};
use crate::model::{
    error::Result,
    operation::{Answer, Operation},
    poison::lock,
    snapshot::{View, lost},
};

#[derive(Debug)]
pub(super) struct CopiedRange {
    kv: MemoryKv,
    /// The copied entries, or `None` once the snapshot is closed.
    copy: Mutex<Option<Store>>,
    /// How many times the store had discarded its change history when the snapshot was opened. If the history is
    /// discarded again, reads from the snapshot fail.
    histories_forgotten: u64,
}

impl CopiedRange {
    pub(super) fn new(kv: MemoryKv, store: &mut Store, range: &KeyRange) -> Self {
        Self { kv, copy: Mutex::new(Some(store.copy(range))), histories_forgotten: store.histories_forgotten }
    }
}

impl View for CopiedRange {
    fn read(&self, operation: Operation, _: Instant) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            self.kv.run_with_faults(operation, |store, operation| match &mut *lock(&self.copy) {
                None => Err(lost(Loss::Closed)),
                Some(_) if store.histories_forgotten != self.histories_forgotten => Err(lost(Loss::Unknown)),
                Some(copy) => copy.apply(operation),
            })
        })
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        *lock(&self.copy) = None;
        Box::pin(async { Ok(()) })
    }
}
