//! Garbage-collects the pieces that no longer belong to any blob.
//!
//! Once a registration's timer has expired, a collector advances the registration by one step. An abandoned upload is
//! marked as garbage and gets a new timer. For garbage, the collector deletes the pieces first and the registration
//! last. So any number of collectors can run concurrently, and each can crash at any step.
//!
//! Marking an upload requires a put, which is rejected if a disk is full. In that case the collector first deletes the
//! abandoned upload's registration, which also stops its writer, and then the pieces. If the collector crashes in
//! between, only a deep collection finds those pieces.

use std::{collections::BTreeSet, fmt};

use futures_util::{StreamExt, TryStreamExt, future::BoxFuture};

use super::{
    Blob, Bucket, OnProgress, PIECE_BYTES, is_conflict,
    layout::{Registration, Stage},
};
use crate::{
    api::operations::transaction::Transaction,
    model::{
        blob::UploadId,
        error::{Error, ErrorKind, Result},
        keys::Keys,
        types::{Durability, KeyEntry, Revision},
    },
};

/// Maximum number of piece deletes that a garbage collection has in flight.
const CONCURRENT_DELETES_MAX: usize = 64;
/// Maximum number of uploads that the small garbage collection after each blob put examines. This is enough to keep up,
/// because a put makes at most one upload obsolete.
const WRITER_REGISTRATIONS_MAX: u64 = 8;
/// Base limit on the number of blob pieces (stored chunks) that the small garbage collection after each put deletes.
/// The limit grows by two for each piece that the put wrote.
const WRITER_PIECES_MAX: u64 = 256;

/// Statistics from a garbage collection of a blob bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Collected {
    /// Number of blob pieces that the collection deleted.
    pub pieces: u64,
    /// Number of uploads that the collection removed completely.
    pub uploads: u64,
    /// Number of uploads left for a later collection, because their lease or grace period has not expired, or because a
    /// disk is full.
    pub waiting: u64,
}

impl Bucket {
    /// Garbage-collects all obsolete data whose [grace period](Bucket::grace) has expired, such as that of replaced
    /// blobs, deleted blobs and abandoned uploads. Also starts the grace period of newly abandoned uploads. Every put
    /// does some of this work automatically. It is safe to run concurrently with writers, readers and other
    /// collections.
    ///
    /// Starting a grace period requires a write. If a disk is full, abandoned uploads are therefore deleted
    /// immediately.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Client::delete`](crate::Client::delete), and is always safe to retry. Returns
    /// `Invalid`, naming the key, if one of the bucket's keys has an unrecognized value. If that key is the record that
    /// tracks an upload, all other garbage is still deleted before the error is returned.
    pub fn collect_garbage<'a>(&self) -> Collect<'a> {
        Collect {
            bucket: self.clone(),
            is_deep: false,
            is_disk_full: false,
            decode_error: None,
            pieces_max: u64::MAX,
            on_progress: Box::new(drop),
            done: Collected::default(),
        }
    }

    /// Deletes all stored pieces of a blob upload. The caller must ensure that the upload is not a live blob and can no
    /// longer be committed.
    pub(super) async fn delete_pieces(&self, upload: UploadId) -> Result<()> {
        self.collect_garbage().delete_pieces(upload).await
    }

    /// Runs a small, bounded garbage collection after the blob `written` was committed.
    ///
    /// It examines a few uploads, starting at that blob's upload id, which is random. With a fixed starting point, it
    /// could keep examining the same uploads that aren't due yet, and never reach the expired ones.
    pub(super) async fn collect_some(&self, written: &Blob) {
        let pieces_max = WRITER_PIECES_MAX + 2 * written.size.div_ceil(PIECE_BYTES as u64);
        let mut collect = Collect { pieces_max, ..self.collect_garbage() };
        let all = Keys::prefix(self.registration_key(""));
        let own = self.registration_key(written.upload);
        let collected = async {
            let mut entries = self.scan(all.clone().from(&own)).limit(WRITER_REGISTRATIONS_MAX).await?;
            if let more @ 1.. = WRITER_REGISTRATIONS_MAX.saturating_sub(entries.len() as u64) {
                entries.extend(self.scan(all.to(&own)).limit(more).await?);
            }
            for entry in entries {
                collect.visit(&entry).await?;
            }
            collect.decode_error.map_or(Ok(()), Err)
        };
        if let Err(error) = collected.await {
            tracing::warn!(%error, "the blob is written, but some garbage in its bucket was not collected yet");
        }
    }
}

/// A request to garbage-collect a bucket of blobs, created by [`Bucket::collect_garbage`].
///
/// Every blob put also runs a small garbage collection, which examines up to 8 uploads. It deletes at most 256 pieces
/// (stored chunks of blobs), plus two for each piece that the put wrote.
#[must_use = "nothing is deleted until it is awaited"]
pub struct Collect<'a> {
    bucket: Bucket,
    is_deep: bool,
    /// Whether a full disk made the cluster reject a write that marks an upload as garbage. If so, this garbage
    /// collection skips all further such writes, because each would take its whole timeout to fail.
    is_disk_full: bool,
    /// The error for the first record in the bucket that could not be decoded. The garbage collection continues past
    /// that record, and returns this error at the end.
    decode_error: Option<Error>,
    pieces_max: u64,
    on_progress: OnProgress<'a>,
    done: Collected,
}

impl<'a> Collect<'a> {
    /// Makes the garbage collection also remove orphaned pieces, which are stored chunks that belong to no blob and no
    /// known upload. One such deep collection starts their grace period, and a later one deletes them. A deep
    /// collection costs one scan request and one id in memory for each blob in the bucket.
    ///
    /// An interrupted restore can leave orphaned pieces behind. So can a writer that resumes after its lease and the
    /// grace period have expired, writes more pieces, and then crashes.
    ///
    /// If a disk is full, orphaned pieces are deleted only if the [grace period](Bucket::grace) is zero.
    pub fn deep(mut self) -> Self {
        self.is_deep = true;
        self
    }

    /// Sets a progress callback, which is called after each deleted piece with the number of pieces deleted so far.
    pub fn on_progress(mut self, report: impl FnMut(u64) + Send + 'a) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    async fn run(mut self) -> Result<Collected> {
        self.bucket.check()?;

        // An upload is registered before its first piece is written, and its manifest exists as soon as the
        // registration is removed. So scanning pieces, then registrations, then manifests finds a registration or a
        // manifest for every upload that is a blob or may become one.
        let mut unowned = if self.is_deep { uploads_with_pieces(&self.bucket).await? } else { BTreeSet::new() };
        let mut orphans = Vec::new();
        let mut entries = self.bucket.scan(Keys::prefix(self.bucket.registration_key(""))).stream();
        while let Some(entry) = entries.try_next().await? {
            if self.is_deep
                && let Ok(orphan @ Registration { stage: Stage::Orphan, .. }) = self.bucket.registration_of(&entry)
            {
                orphans.push(orphan);
                continue;
            }

            // A registration that can't be decoded may come from a newer client, so it still protects its pieces.
            if let Ok(upload) = self.bucket.upload_of(&entry.key) {
                unowned.remove(&upload);
            }
            self.visit(&entry).await?;
        }

        let mut blobs = self.bucket.list("");
        while !unowned.is_empty()
            && let Some(blob) = blobs.try_next().await?
        {
            unowned.remove(&blob.upload);
        }

        for orphan in orphans {
            if !unowned.remove(&orphan.upload) {
                self.unregister(&orphan).await?;
            } else if self.is_due(&orphan).await? {
                self.remove(&orphan).await?;
            }
        }
        for upload in unowned {
            self.collect_orphan(upload).await?;
        }
        self.decode_error.map_or(Ok(self.done), Err)
    }

    /// Garbage-collects one blob upload if its lease or grace period has expired. `entry` is the record that tracks the
    /// upload. If that record or the blob's manifest can't be decoded, the error is saved for later, so that the other
    /// uploads are still collected.
    async fn visit(&mut self, entry: &KeyEntry) -> Result<()> {
        let advanced = match self.bucket.registration_of(entry) {
            Ok(registration) => self.advance(registration).await,
            Err(error) => Err(error),
        };
        match advanced {
            Err(error) if error.kind() == ErrorKind::Invalid => {
                self.decode_error.get_or_insert(error);
                Ok(())
            }
            other => other,
        }
    }

    /// Starts the grace period of an orphaned blob upload, whose data is stored but not referenced by any blob or
    /// tracking record. If the grace period is zero, deletes the data immediately.
    async fn collect_orphan(&mut self, upload: UploadId) -> Result<()> {
        let mut orphan = Registration { upload, stage: Stage::Orphan, name: String::new(), revision: Revision(0) };
        match self.mark(&mut orphan, Stage::Orphan).await? {
            MarkOutcome::Due => self.remove(&orphan).await?,
            MarkOutcome::NotDue => {}
            MarkOutcome::DiskFull if self.bucket.grace.is_zero() => {
                self.delete_pieces(upload).await?;
                self.done.uploads += 1;
            }
            // The pieces may belong to a restore that has not written their manifest yet.
            MarkOutcome::DiskFull => self.done.waiting += 1,
        }
        Ok(())
    }

    /// Performs the next garbage collection step for a blob upload. If its lease has expired, marks the upload as
    /// garbage. If its grace period has expired, deletes the upload.
    async fn advance(&mut self, mut registration: Registration) -> Result<()> {
        if registration.stage == Stage::Orphan || !self.is_due(&registration).await? {
            return Ok(());
        }

        if registration.stage == Stage::Writing {
            match self.mark(&mut registration, Stage::Garbage).await? {
                MarkOutcome::Due => {}
                MarkOutcome::NotDue => return Ok(()),
                MarkOutcome::DiskFull => return self.remove_unmarked(&registration).await,
            }
        }

        if self.is_blob(&registration).await? {
            self.unregister(&registration).await.map(drop)
        } else {
            self.remove(&registration).await
        }
    }

    /// Returns whether an upload that is tracked as unfinished or obsolete actually holds the data of a live blob.
    /// Committing a blob removes the tracking record, so this is normally false. It can be true after a key prefix was
    /// restored, which may mix keys from two points in time.
    async fn is_blob(&mut self, registration: &Registration) -> Result<bool> {
        let blob = self.bucket.head(&registration.name).await?;
        Ok(blob.is_some_and(|blob| blob.upload == registration.upload))
    }

    async fn is_due(&mut self, registration: &Registration) -> Result<bool> {
        let has_timer = self.bucket.read(&self.bucket.timer_key(registration.upload)).await?.is_some();
        self.done.waiting += u64::from(has_timer);
        Ok(!has_timer)
    }

    /// Sets a blob upload's state to `stage` and starts its grace period. Does nothing if the upload's writer or
    /// another garbage collector updated the registration first.
    async fn mark(&mut self, registration: &mut Registration, stage: Stage) -> Result<MarkOutcome> {
        if self.is_disk_full {
            return Ok(MarkOutcome::DiskFull);
        }

        let unchanged = Transaction::new()
            .require(self.bucket.registration_key(registration.upload), registration.revision)
            .require_absent(self.bucket.timer_key(registration.upload));
        let mark = self.bucket.register(unchanged, registration.upload, stage, &registration.name);
        match self.bucket.commit(mark).await {
            Err(error) if is_conflict(&error) => return Ok(MarkOutcome::NotDue),
            Err(error) if error.kind() == ErrorKind::DiskFull => {
                self.is_disk_full = true;
                return Ok(MarkOutcome::DiskFull);
            }
            marked => registration.revision = marked?,
        }

        Ok(if self.is_due(registration).await? { MarkOutcome::Due } else { MarkOutcome::NotDue })
    }

    /// Deletes the stored pieces of a blob upload, and then the registration record that tracks the upload.
    async fn remove(&mut self, registration: &Registration) -> Result<()> {
        self.delete_pieces(registration.upload).await?;
        if self.done.pieces < self.pieces_max && self.unregister(registration).await? {
            self.done.uploads += 1;
        }
        Ok(())
    }

    /// Removes an abandoned blob upload using only deletes, because a full disk rejects puts. Deletes the record that
    /// tracks the upload first, and then the upload's data.
    async fn remove_unmarked(&mut self, registration: &Registration) -> Result<()> {
        // A writer's bounded collection could stop halfway, and leave pieces that nothing references.
        if self.pieces_max < u64::MAX {
            return Ok(());
        }

        let not_renewed = Transaction::new().require_absent(self.bucket.timer_key(registration.upload));
        let unregister = self.bucket.unregister(not_renewed, registration.upload, registration.revision);
        match self.bucket.commit(unregister).await {
            Ok(_) => {}
            Err(error) if is_conflict(&error) => return Ok(()),
            // Continue with the remaining garbage, since other nodes may still accept deletes.
            Err(error) if error.kind() == ErrorKind::DiskFull => {
                self.done.waiting += 1;
                return Ok(());
            }
            Err(error) => return Err(needs_deep_collection(&error)),
        }

        if !self.is_blob(registration).await.map_err(|error| needs_deep_collection(&error))? {
            self.delete_pieces(registration.upload).await.map_err(|error| needs_deep_collection(&error))?;
            self.done.uploads += 1;
        }
        Ok(())
    }

    /// Deletes a blob upload's pieces (stored chunks). Stops early if this garbage collection reaches its limit on
    /// deleted pieces.
    async fn delete_pieces(&mut self, upload: UploadId) -> Result<()> {
        let allowed @ 1.. = self.pieces_max.saturating_sub(self.done.pieces) else { return Ok(()) };
        let client = self.bucket.client.clone();
        let deadline = self.bucket.deadline();

        let pieces = self.bucket.scan(Keys::prefix(self.bucket.piece_key(upload, "")));
        let pieces = pieces.keys_only().limit(allowed).stream();
        let deletes = pieces.map_ok(move |piece| {
            client.delete(piece.key).durability(Durability::Sync).deadline(deadline).into_future()
        });

        let mut deletes = deletes.try_buffer_unordered(CONCURRENT_DELETES_MAX).boxed();
        while deletes.try_next().await?.is_some() {
            self.done.pieces += 1;
            (self.on_progress)(self.done.pieces);
        }
        Ok(())
    }

    /// Deletes a blob upload's registration record unless it changed since it was read, and returns whether it was
    /// deleted. The check is needed because a writer that may have stored more pieces rewrites the record.
    async fn unregister(&mut self, registration: &Registration) -> Result<bool> {
        match self
            .bucket
            .commit(self.bucket.unregister(Transaction::new(), registration.upload, registration.revision))
            .await
        {
            Err(error) if is_conflict(&error) => Ok(false),
            deleted => deleted.map(|_| true),
        }
    }
}

/// The result of trying to mark an upload as garbage and start its grace period.
enum MarkOutcome {
    /// The upload is now marked as garbage and its grace period is over, so it can be deleted.
    Due,
    /// The upload can't be deleted yet. Either its grace period has not expired, or its writer or another garbage
    /// collector updated it concurrently.
    NotDue,
    DiskFull,
}

fn needs_deep_collection(error: &Error) -> Error {
    let advice = "pieces of an abandoned upload may be left, which a deep collection with a grace of 0 deletes";
    Error::not_applied(error.kind(), format!("{}; {advice}", error.message())).with_outcome(error.outcome())
}

/// Returns the ids of all uploads that have pieces in the bucket. Reads one key per upload, and seeks past its
/// remaining pieces.
async fn uploads_with_pieces(bucket: &Bucket) -> Result<BTreeSet<UploadId>> {
    let mut uploads = BTreeSet::new();
    let mut keys = Keys::prefix(bucket.pieces_prefix());
    while let Some(piece) = bucket.scan(keys.clone()).keys_only().limit(1).await?.pop() {
        let upload = bucket.upload_of(&piece.key)?;
        uploads.insert(upload);
        // `0` is the character after `/`, so this skips all pieces of the upload.
        keys = keys.from(format!("{}{upload}0", bucket.pieces_prefix()));
    }
    Ok(uploads)
}

impl<'a> IntoFuture for Collect<'a> {
    type Output = Result<Collected>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for Collect<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collect").field("is_deep", &self.is_deep).finish_non_exhaustive()
    }
}
