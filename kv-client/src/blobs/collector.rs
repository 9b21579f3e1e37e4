//! Deletes the pieces that belong to no blob.
//!
//! Once the timer of a registration is gone, a collector takes it one step further. It marks an abandoned upload as garbage, with
//! a new timer. It deletes the pieces of garbage, and the registration last. So any number of collectors may run at once, and
//! each may die at any step.
//!
//! A mark is a put, which a full disk refuses. There the collector deletes the registration of an abandoned upload first, since
//! that stops its writer too, and then the pieces. If the collector dies between the two, only a deep collection finds them.

use std::{collections::BTreeSet, fmt};

use futures_util::{StreamExt, TryStreamExt, future::BoxFuture};

use super::{
    Blob, Bucket, OnProgress, PIECE_BYTES, is_conflict,
    layout::{Registration, Stage, UploadId},
};
use crate::{
    api::operations::transaction::Transaction,
    model::{
        error::{Error, ErrorKind, Result},
        keys::Keys,
        types::{Durability, KeyEntry, Revision},
    },
};

/// A collector has so many deletes under way.
const CONCURRENT_DELETES_MAX: usize = 64;
/// A writer looks at so many registrations. Its own commit adds at most one.
const WRITER_REGISTRATIONS_MAX: u64 = 8;
/// A writer deletes at most so many pieces, and two more for each that it has written.
const WRITER_PIECES_MAX: u64 = 256;

/// The result of a collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Collected {
    /// The pieces that it deleted.
    pub pieces: u64,
    /// The uploads that it removed completely.
    pub uploads: u64,
    /// The uploads that it left for a later collection, because their lease or their grace time still runs, or a disk is full.
    pub waiting: u64,
}

impl Bucket {
    /// Deletes all garbage whose [grace](Bucket::grace) is over, and begins the grace of abandoned uploads. Each put does a
    /// part of this by itself. The collection is safe beside writers, readers and other collections.
    ///
    /// On a full disk, which can't record a grace, it deletes abandoned uploads at once.
    ///
    /// # Errors
    /// As [`Client::delete`](crate::Client::delete). Whatever the outcome, it is safe to collect again.
    /// `Invalid` names a key of the bucket that has a foreign value. If that is the record of an upload, the other garbage
    /// is deleted first.
    pub fn collect_garbage<'a>(&self) -> Collect<'a> {
        Collect {
            bucket: self.clone(),
            is_deep: false,
            is_disk_full: false,
            foreign: None,
            pieces_max: u64::MAX,
            on_progress: Box::new(drop),
            done: Collected::default(),
        }
    }

    /// Deletes all pieces of an upload that is no blob and can't become one.
    pub(super) async fn delete_pieces(&self, upload: UploadId) -> Result<()> {
        self.collect_garbage().delete_pieces(upload).await
    }

    /// The share of a writer. It begins at its own random id, so that garbage which is not due yet hides no other for long.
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
            collect.foreign.map_or(Ok(()), Err)
        };
        if let Err(error) = collected.await {
            tracing::warn!(%error, "the blob is written, but some garbage of its bucket stays for now");
        }
    }
}

/// A collection of garbage; made by [`Bucket::collect_garbage`].
///
/// Each put of a blob also collects the due garbage among 8 uploads. It deletes up to 256 pieces, plus two for each
/// piece that it wrote.
#[must_use = "nothing is deleted until it is awaited"]
pub struct Collect<'a> {
    bucket: Bucket,
    is_deep: bool,
    /// A mark was refused. No further one is tried, since each refusal takes a whole deadline.
    is_disk_full: bool,
    /// The error for the first record that it could not read. It is returned when the other garbage is gone.
    foreign: Option<Error>,
    pieces_max: u64,
    on_progress: OnProgress<'a>,
    done: Collected,
}

impl<'a> Collect<'a> {
    /// Also collects pieces that no manifest and no registration names, as an interrupted restore can leave them. One deep
    /// collection begins their grace, and a later one deletes them. It takes one scan, and memory for one id, for each blob.
    ///
    /// A writer leaves such pieces too if it sleeps through its lease and the grace time, writes on, and then dies.
    ///
    /// On a full disk it deletes such pieces only if the [grace](Bucket::grace) is zero.
    pub fn deep(mut self) -> Self {
        self.is_deep = true;
        self
    }

    /// Calls `tell` after each piece, with the number that are deleted so far.
    pub fn on_progress(mut self, tell: impl FnMut(u64) + Send + 'a) -> Self {
        self.on_progress = Box::new(tell);
        self
    }

    async fn run(mut self) -> Result<Collected> {
        self.bucket.check()?;

        // An upload has its registration before its first piece, and its manifest as soon as the registration is gone. So the
        // order of these three scans finds one of the two for each upload that is a blob or may become one.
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

            // A registration that can't be read may be that of a newer client, so it keeps its pieces too.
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
        self.foreign.map_or(Ok(self.done), Err)
    }

    /// Advances a registration. If it or its blob's manifest is foreign, the collection goes on with the others.
    async fn visit(&mut self, entry: &KeyEntry) -> Result<()> {
        let advanced = match self.bucket.registration_of(entry) {
            Ok(registration) => self.advance(registration).await,
            Err(error) => Err(error),
        };
        match advanced {
            Err(error) if error.kind() == ErrorKind::Invalid => {
                self.foreign.get_or_insert(error);
                Ok(())
            }
            other => other,
        }
    }

    /// Begins the grace of pieces that nothing names, or deletes them if they get none.
    async fn collect_orphan(&mut self, upload: UploadId) -> Result<()> {
        let mut orphan = Registration { upload, stage: Stage::Orphan, name: String::new(), revision: Revision(0) };
        match self.mark(&mut orphan, Stage::Orphan).await? {
            MarkOutcome::Due => self.remove(&orphan).await?,
            MarkOutcome::NotDue => {}
            MarkOutcome::DiskFull if self.bucket.grace.is_zero() => {
                self.delete_pieces(upload).await?;
                self.done.uploads += 1;
            }
            // The pieces may be those of a restore whose manifest is still to come.
            MarkOutcome::DiskFull => self.done.waiting += 1,
        }
        Ok(())
    }

    /// Takes the next step of a registration, if it is due.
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

    /// The restore of a prefix mixes keys of two times, so a manifest may name an upload that is registered.
    async fn is_blob(&mut self, registration: &Registration) -> Result<bool> {
        let blob = self.bucket.head(&registration.name).await?;
        Ok(blob.is_some_and(|blob| blob.upload == registration.upload))
    }

    async fn is_due(&mut self, registration: &Registration) -> Result<bool> {
        let has_timer = self.bucket.read(&self.bucket.timer_key(registration.upload)).await?.is_some();
        self.done.waiting += u64::from(has_timer);
        Ok(!has_timer)
    }

    /// Begins the grace of an upload, unless its writer or another collector was faster.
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

    /// Deletes the pieces of an upload, and then its registration.
    async fn remove(&mut self, registration: &Registration) -> Result<()> {
        self.delete_pieces(registration.upload).await?;
        if self.done.pieces < self.pieces_max && self.unregister(registration).await? {
            self.done.uploads += 1;
        }
        Ok(())
    }

    /// Removes an abandoned upload with deletes alone: its registration, and then its pieces.
    async fn remove_unmarked(&mut self, registration: &Registration) -> Result<()> {
        // The share of a writer could end halfway, and leave pieces that nothing names.
        if self.pieces_max < u64::MAX {
            return Ok(());
        }

        let not_renewed = Transaction::new().require_absent(self.bucket.timer_key(registration.upload));
        let unregister = self.bucket.unregister(not_renewed, registration.upload, registration.revision);
        match self.bucket.commit(unregister).await {
            Ok(_) => {}
            Err(error) if is_conflict(&error) => return Ok(()),
            // The deletes of other garbage must go on, since other nodes may still take them.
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

    /// Deletes as many pieces of an upload as this collection still may.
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

    /// Returns whether the registration was still unchanged. Its writer renews it if it may have stored further pieces.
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

/// The end of an attempt to begin the grace of an upload.
enum MarkOutcome {
    /// The upload is marked, and has no grace.
    Due,
    /// Its grace runs, or its writer or another collector was faster.
    NotDue,
    DiskFull,
}

fn needs_deep_collection(error: &Error) -> Error {
    let advice = "pieces of an abandoned upload may be left, which a deep collection with a grace of 0 deletes";
    Error::not_applied(error.kind(), format!("{}; {advice}", error.message())).with_outcome(error.outcome())
}

/// Reads one key of each upload, and leaps over its other pieces.
async fn uploads_with_pieces(bucket: &Bucket) -> Result<BTreeSet<UploadId>> {
    let mut uploads = BTreeSet::new();
    let mut keys = Keys::prefix(bucket.pieces_prefix());
    while let Some(piece) = bucket.scan(keys.clone()).keys_only().limit(1).await?.pop() {
        let upload = bucket.upload_of(&piece.key)?;
        uploads.insert(upload);
        // `0` is the character behind `/`.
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
