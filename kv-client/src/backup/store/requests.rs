//! Requests to a backup store. Each request is retried until the store's timeout elapses.
//!
//! `object_store` retries most failures itself, but not a delete whose connection is reset, a delete that fails inside
//! an Azure batch, or a truncated response. This module retries those. It also resends requests that get no response,
//! for example because a proxy dropped them, which would otherwise use up the whole timeout.

use std::{
    collections::BTreeMap,
    error::Error as StdError,
    io,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream::FuturesUnordered};
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutResult, path::Path};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{
    Store,
    cloud::{Cloud, Vendor},
    directory::Directory,
    failure::{Cause, Failure},
    path,
};

/// Extra time allowed beyond the backup store's timeout for a request's last retry to finish. This lets the user see
/// the store's actual error instead of a generic timeout.
const LAST_ATTEMPT_GRACE: Duration = Duration::from_secs(1);

/// Maximum number of times that a request is sent within the backup store's timeout. While there is no response,
/// duplicates are sent as hedged requests.
const SENDS_MAX: u32 = 4;
/// Maximum size in bytes of a write that is hedged. A larger write may just be slow rather than lost, so no duplicate
/// is sent while it is in flight.
const HEDGED_BYTES_MAX: usize = 256 * 1024;

pub(crate) type RequestResult<T> = Result<T, Failure>;

impl Store {
    pub(super) fn objects(&self) -> &Arc<dyn ObjectStore> {
        self.backend.with_checksums.get().unwrap_or(&self.backend.objects)
    }

    /// Returns whether a request failed because the store was full since the last call, and resets the flag.
    pub(crate) fn take_was_full(&self) -> bool {
        self.backend.was_full.swap(false, Ordering::Relaxed)
    }

    /// Awaits `work` with a timeout that allows for `requests` sequential store requests. `verb` describes the
    /// operation in error messages.
    pub(super) async fn wait_for<T, E: StdError + 'static>(
        &self,
        verb: &str,
        requests: u32,
        work: impl Future<Output = Result<T, E>>,
    ) -> RequestResult<T> {
        let time = requests * (self.timeout + Cloud::backoff(self.timeout) + LAST_ATTEMPT_GRACE);
        let failure = match timeout(time, work).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => Failure::new(&format!("{verb} {}", self.url), &error, self.timeout),
            Err(_) => Failure::timed_out(&format!("{verb} {}", self.url), self.timeout),
        };
        self.backend.was_full.fetch_or(failure.cause == Cause::Full, Ordering::Relaxed);
        Err(failure)
    }

    /// Sends a small, idempotent request, with hedging and retries.
    async fn request_with_retries<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        verb: &str,
        request: impl Fn() -> F,
    ) -> RequestResult<T> {
        self.retry_transient_failures(|| self.wait_for(verb, 1, self.hedged(&request))).await
    }

    /// Sends a request, and sends duplicates periodically while there is no response. Returns the first response. Only
    /// requests to cloud stores are duplicated.
    async fn hedged<F: Future>(&self, request: impl Fn() -> F) -> F::Output {
        let sends_max = if self.backend.cloud.is_some() { SENDS_MAX } else { 1 };
        let mut sent = FuturesUnordered::new();
        loop {
            if sent.len() < sends_max as usize {
                sent.push(request());
            }
            if let Ok(Some(answer)) = timeout(self.timeout / SENDS_MAX, sent.next()).await {
                return answer;
            }
        }
    }

    async fn retry_transient_failures<T, F: Future<Output = RequestResult<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> RequestResult<T> {
        let end = Instant::now() + self.timeout;
        loop {
            match attempt().await {
                Err(failure) if matches!(failure.cause, Cause::Broken | Cause::Unavailable) && Instant::now() < end => {
                }
                ended => return ended,
            }
            sleep(Cloud::backoff(self.timeout).mul_f64(fastrand::f64())).await;
        }
    }

    /// Lists the objects in one of the store's folders, keyed by name.
    pub(super) async fn objects_in(&self, folder: &str) -> RequestResult<BTreeMap<String, ObjectMeta>> {
        let list = || async {
            let mut listing = self.objects().list(Some(&folder.into()));
            let mut objects = BTreeMap::new();
            while let Some(object) = self.wait_for("list", 1, listing.try_next()).await? {
                let name = object.location.as_ref().split_once('/').map_or("", |(_, name)| name);
                objects.insert(name.to_owned(), object);
            }
            Ok(objects)
        };
        self.retry_transient_failures(|| self.hedged(&list)).await
    }

    /// Returns an object's metadata, or `None` if the object doesn't exist.
    pub(super) async fn head(&self, object: &Path) -> RequestResult<Option<ObjectMeta>> {
        let found = self.request_with_retries("read", || if_found(self.objects().head(object))).await?;
        Ok(found.inspect(|found| self.detect_versioning(found)))
    }

    /// Records that the bucket is versioned if an object that was read has a version. The response to a write doesn't
    /// show this, because Cloudflare R2 reports a version there although it keeps none.
    fn detect_versioning(&self, object: &ObjectMeta) {
        // Google Cloud Storage gives every object a generation number, even if versioning is disabled.
        let may_have_versions = self.backend.cloud.as_ref().is_some_and(|cloud| cloud.vendor != Vendor::Google);
        let is_versioned = may_have_versions && object.version.as_ref().is_some_and(|version| version != "null");
        self.backend.is_versioned.fetch_or(is_versioned, Ordering::Relaxed);
    }

    /// Reads a whole object or a byte range of it. Returns `None` if the object doesn't exist.
    pub(super) async fn read(&self, object: &Path, range: Option<Range<u64>>) -> RequestResult<Option<Bytes>> {
        self.retry_transient_failures(|| self.read_once(object, range.clone())).await
    }

    async fn read_once(&self, object: &Path, range: Option<Range<u64>>) -> RequestResult<Option<Bytes>> {
        let get = || if_found(self.objects().get_opts(object, GetOptions::new().with_range(range.clone())));
        let Some(answer) = self.wait_for("read", 1, self.hedged(get)).await? else { return Ok(None) };
        if self.backend.cloud.is_none() {
            return self.wait_for("read", 1, answer.bytes()).await.map(Some);
        }

        self.detect_versioning(&answer.meta);

        // A slow link still delivers a chunk occasionally. Abandon a connection that delivers none.
        let stalled =
            || Failure { cause: Cause::Broken, ..Failure::timed_out(&format!("read {}", self.url), self.timeout) };
        let mut chunks = answer.into_stream();
        let mut bytes = Vec::new();
        loop {
            let next = timeout(self.timeout / SENDS_MAX, self.wait_for("read", 1, chunks.try_next()));
            let Some(chunk) = next.await.map_err(|_| stalled())?? else { return Ok(Some(bytes.into())) };
            bytes.extend_from_slice(&chunk);
        }
    }

    /// Writes a small object. If the store refuses to replace an existing object of the same size, the write counts as
    /// successful, so an object's name and size must determine its contents.
    pub(super) async fn put(&self, folder: &'static str, name: &str, bytes: impl Into<Bytes>) -> RequestResult<()> {
        let object = path(folder, name);
        let bytes = bytes.into();
        self.in_directory("write to", move |directory| directory.make_folder(folder)).await?;

        let put = || self.objects().put(&object, bytes.clone().into());
        let written = match bytes.len() {
            ..=HEDGED_BYTES_MAX => self.request_with_retries("write to", put).await,
            _ => self.retry_transient_failures(|| self.wait_for("write to", 1, put())).await,
        };
        if let Err(failure) = written {
            let is_stored = match failure.cause {
                Cause::BadRequest => self.put_with_checksum(&object, bytes).await.is_some(),
                // The object may come from an earlier command, or from an attempt whose response was lost.
                Cause::Refused if self.backend.cloud.is_some() => {
                    matches!(self.head(&object).await, Ok(Some(found)) if found.size == bytes.len() as u64)
                }
                _ => false,
            };
            if !is_stored {
                return Err(failure);
            }
        }
        self.chown_to_owner(&object).await
    }

    /// Retries an S3 write with a checksum, and enables checksums for all later uploads if it succeeds.
    ///
    /// A bucket with Object Lock rejects uploads without a checksum with HTTP 400, while some other stores reject
    /// uploads that have one. So the first write detects which kind of store this is.
    async fn put_with_checksum(&self, object: &Path, bytes: Bytes) -> Option<PutResult> {
        let checked = self.backend.cloud.as_ref().filter(|cloud| cloud.vendor == Vendor::S3)?.open(true).ok()?;
        let written = self.request_with_retries("write to", || checked.put(object, bytes.clone().into())).await.ok()?;
        self.backend.with_checksums.get_or_init(|| checked);
        Some(written)
    }

    pub(super) async fn chown_to_owner(&self, object: &Path) -> RequestResult<()> {
        let inner = object.to_string();
        if self.in_directory("write to", move |directory| directory.chown_to_owner(&inner)).await? == Some(false) {
            let consequence = "so that user's own backups there will fail until you run `chown -R`";
            self.tracker.warn(format!(
                "root is not permitted to chown its files in {} to the directory's owner, {consequence}",
                self.url
            ));
        }
        Ok(())
    }

    pub(super) async fn delete(&self, object: &Path) -> RequestResult<()> {
        self.request_with_retries("delete in", || if_found(self.objects().delete(object))).await.map(drop)
    }

    /// Runs `work` on the store's local directory, on a blocking thread. Returns `None` without running it if this is
    /// an object store.
    pub(super) async fn in_directory<T: Send + 'static>(
        &self,
        verb: &str,
        work: impl FnOnce(&Directory) -> io::Result<T> + Send + 'static,
    ) -> RequestResult<Option<T>> {
        let Some(directory) = self.backend.directory.clone() else { return Ok(None) };
        let working = spawn_blocking(move || work(&directory));
        self.wait_for(verb, 1, async { working.await? }).await.map(Some)
    }
}

/// Runs blocking disk IO with a timeout, for use before a `Store` exists.
pub(super) async fn on_disk<T: Send + 'static>(
    doing: &str,
    time: Duration,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> RequestResult<T> {
    match timeout(time, async { spawn_blocking(work).await? }).await {
        Ok(worked) => worked.map_err(|error| Failure::new(doing, &error, time)),
        Err(_) => Err(Failure::timed_out(doing, time)),
    }
}

async fn if_found<T>(request: impl Future<Output = object_store::Result<T>>) -> object_store::Result<Option<T>> {
    match request.await {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
}
