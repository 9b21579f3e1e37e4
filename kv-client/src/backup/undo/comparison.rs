//! Compares two backups by reading their shards side by side.

use std::sync::Arc;

use futures_util::future::try_join;
use kv_core::backup::BackupDiff;
use tokio::{sync::mpsc, task::spawn_blocking};
use tokio_stream::wrappers::ReceiverStream;

use super::change::Change;
use crate::backup::{
    error::{Error, Result},
    live_restore::Selection,
    store::{Store, download::Download, manifest::Shard, window::Window},
};

/// Maximum number of changed keys queued between the thread that compares a shard in two backups and the task that
/// processes the results. The thread blocks when the queue is full. Each item can be up to 1 MiB.
const QUEUED_MAX: usize = 4;

/// Two shards to compare: one from the earlier backup and one from the later backup, each as an index into that
/// backup's manifest. The later shard's hash range lies within the earlier shard's.
pub(super) type Pair = (usize, usize);

#[derive(Clone)]
pub(super) struct Comparison {
    pub(super) store: Store,
    pub(super) window: Window,
    pub(super) selection: Selection,
    pub(super) diff: Arc<BackupDiff>,
}

impl Comparison {
    pub(super) fn shards(&self, (earlier, later): Pair) -> [&Shard; 2] {
        [&self.window.earlier.manifest.shards[earlier], &self.window.later.manifest.shards[later]]
    }

    pub(super) fn stored_bytes(&self, pair: Pair) -> u64 {
        self.shards(pair).into_iter().map(Shard::stored_bytes).fold(0, u64::saturating_add)
    }

    /// Verifies and compares a shard of the earlier backup and a shard of the later one, on a blocking thread. The
    /// changed keys are streamed to `work`, which must consume the whole stream.
    ///
    /// Returns the key locks that in-flight transactions held in the two shards, and the result of `work`.
    pub(super) async fn read<T, F: Future<Output = Result<T>>>(
        &self,
        pair: Pair,
        work: impl FnOnce(ReceiverStream<Change>) -> F,
    ) -> Result<(BackupDiff, T)> {
        let (sender, changes) = mpsc::channel(QUEUED_MAX);
        let comparison = self.clone();
        let reading = spawn_blocking(move || comparison.send_changes(pair, &sender));
        let read = async { reading.await.unwrap_or_else(|error| Err(Error::Store(format!("can't read: {error}")))) };
        try_join(read, work(ReceiverStream::new(changes))).await
    }

    fn send_changes(&self, pair: Pair, sender: &mpsc::Sender<Change>) -> Result<BackupDiff> {
        let [earlier_shard, later_shard] = self.shards(pair);
        let is_wanted = || !sender.is_closed();
        let earlier = Download::new(&self.store, earlier_shard, &is_wanted)?.with_half_the_memory();
        let later = Download::new(&self.store, later_shard, &is_wanted)?.with_half_the_memory();
        let mut emit = |difference| {
            // If the receiver was dropped, the downloads stop at their next range request.
            let _ignored = sender.blocking_send(Change::new(difference, &self.selection));
        };

        // Pass the results out through variables instead of returning them through the downloads. Otherwise corruption
        // in one backup would make the other download mark its own files as corrupt.
        let mut later_read = Ok(());
        let mut compared = None;
        earlier.read(self.window.earlier.is_encrypted, |earlier_files| {
            later_read = later.read(self.window.later.is_encrypted, |later_files| {
                compared = Some(self.diff.compare(
                    &mut *earlier_files,
                    &earlier_shard.to_backup_shard(),
                    later_files,
                    &later_shard.to_backup_shard(),
                    &mut emit,
                ));
                Ok(())
            });
            Ok(())
        })?;
        later_read?;
        compared.expect("a download that succeeds has given its files").map_err(Error::Damaged)
    }

    /// Adds detail to a corruption or decryption error in `result`, by verifying both of the backups being compared.
    /// The new error names the backup, and says whether it is corrupt, was pruned in the meantime or needs a different
    /// decryption key. Any other result is returned unchanged.
    pub(super) async fn diagnose_failure<T>(&self, result: Result<T>) -> Result<T> {
        if matches!(result, Err(Error::Damaged(_) | Error::Invalid(_))) {
            self.store.verify(&self.window.earlier).await?;
            self.store.verify(&self.window.later).await?;
        }
        result
    }
}
