//! Implements [`ObjectStore`] for a [`Bucket`]. An object's path is the blob's name, and its ETag is the blob's
//! revision.
//!
//! A copy reads and rewrites all data, because blobs can't share pieces.

use std::{fmt, iter, ops::Range};

use futures_util::{
    StreamExt, TryStreamExt,
    future::ready,
    stream::{self, BoxStream},
};
use object_store::{
    Attributes, CopyMode, CopyOptions, Error, Extensions, GetOptions, GetResult, GetResultPayload, ListResult,
    MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
    UploadPart, path::Path,
};
use tonic::async_trait;

use super::{Blob, Bucket, CONCURRENT_PIECES_MAX, Download, PutBlob, is_conflict, upload::Upload};
use crate::model::{
    error::{self, ErrorKind},
    types::Revision,
};

/// Maximum number of blob deletes that `delete_stream` has in flight.
const CONCURRENT_DELETES_MAX: usize = 16;
/// Maximum number of blobs in one subdirectory that `list_with_delimiter` reads and discards. After that many, it
/// starts a new scan that seeks past the subdirectory.
const SKIPPED_BLOBS_MAX: usize = 1_000;
/// Maximum size of a blob read, in bytes, that trusts the size recorded in the blob's manifest. A larger read first
/// verifies that size by checking that [`SAMPLES`] random pieces exist.
const TRUSTED_BYTES_MAX: u64 = 256 * 1024 * 1024;
const SAMPLES: usize = 4;

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kv bucket {}", self.name.escape_debug())
    }
}

/// Lets a bucket be used as an object store. The bucket's inherent `put`, `get`, `head`, `list` and `delete` methods
/// shadow the trait's, so use it as a `dyn ObjectStore`. Attributes and versions are rejected, and tags are ignored.
/// `MultipartStore` and `PaginatedListStore` are not supported.
///
/// An object's ETag is the blob's revision. A copy transfers all data through the client, and a rename is not atomic. A
/// listing fails if a blob's name is not a valid `Path`, such as `a//b`.
#[async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.refuse_if(!options.attributes.is_empty(), "a put with attributes")?;
        self.put_in_mode(self.put_chunks(path.as_ref(), stream::iter(payload).map(Ok).boxed()), path, options.mode)
            .await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.refuse_if(!options.attributes.is_empty(), "a put with attributes")?;
        let upload = Upload::begin(self, path.as_ref(), None).await.map_err(failed(path))?;
        Ok(Box::new(Multipart { upload: Some(upload), path: path.clone() }))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.refuse_if(options.version.is_some(), "a get of a version")?;
        let download = self.open(path).await?;
        let meta = meta(download.blob())?;
        options.check_preconditions(&meta)?;
        let range = options.range.map_or(Ok(0..meta.size), |range| range.as_range(meta.size)).map_err(generic)?;
        if !options.head {
            self.check_size(download.blob(), &range).await.map_err(failed(path))?;
        }

        let payload = GetResultPayload::Stream(download.range(range.clone()).map_err(failed(path)).boxed());
        Ok(GetResult { payload, meta, range, attributes: Attributes::new(), extensions: Extensions::new() })
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let deletes = paths.map(move |path| {
            let bucket = bucket.clone();
            async move {
                let path = path?;
                bucket.delete(&path).await.map_err(failed(&path))?;
                Ok(path)
            }
        });
        deletes.buffered(CONCURRENT_DELETES_MAX).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects(prefix, "")
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects(prefix, &format!("{offset}\0"))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let mut common_prefixes = Vec::new();
        let mut objects = Vec::new();
        let parent = directory(prefix);
        let mut listing = self.objects(prefix, "");
        let mut passed = 0;
        while let Some(object) = listing.try_next().await? {
            let Some((child, _)) = object.location.as_ref()[parent.len()..].split_once('/') else {
                objects.push(object);
                continue;
            };
            let child = Path::parse(format!("{parent}{child}"))?;
            passed += 1;
            if common_prefixes.last() != Some(&child) {
                common_prefixes.push(child);
                passed = 1;
            } else if passed == SKIPPED_BLOBS_MAX {
                // `0` is the character after `/`, so this skips the rest of the directory.
                listing = self.objects(prefix, &format!("{child}0"));
            }
        }
        Ok(ListResult { common_prefixes, objects, extensions: Extensions::new() })
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let mode = match options.mode {
            CopyMode::Overwrite => PutMode::Overwrite,
            CopyMode::Create => PutMode::Create,
        };
        let source = self.open(from).await?;
        self.put_in_mode(self.put_chunks(to.as_ref(), source.boxed()), to, mode).await.map(drop)
    }
}

impl Bucket {
    fn refuse_if(&self, is_asked: bool, operation: &str) -> Result<()> {
        match is_asked {
            true => Err(Error::NotImplemented { operation: operation.to_owned(), implementer: self.to_string() }),
            false => Ok(()),
        }
    }

    async fn open(&self, path: &Path) -> Result<Download> {
        // Callers request the root path to find out whether it is a file.
        let download = if path.as_ref().is_empty() { None } else { self.get(path).await.map_err(failed(path))? };
        download.ok_or_else(|| Error::NotFound { path: path.to_string(), source: "the blob is absent".into() })
    }

    /// Sanity-checks a blob's size before a large read, by checking that a few random pieces in `range` exist.
    ///
    /// `GetResult::bytes` allocates the whole range up front, so a manifest that falsely claims a huge size would abort
    /// the process. Nearly all pieces of such a blob would be missing, so sampling detects it.
    async fn check_size(&self, blob: &Blob, range: &Range<u64>) -> error::Result<()> {
        if range.end - range.start > TRUSTED_BYTES_MAX {
            for _ in 0..SAMPLES {
                let at = fastrand::u64(range.clone());
                Download::new(self.clone(), blob.clone()).range(at..=at).bytes().await?;
            }
        }
        Ok(())
    }

    fn objects(&self, prefix: Option<&Path>, first: &str) -> BoxStream<'static, Result<ObjectMeta>> {
        let blobs = self.list_from(&directory(prefix), first).map_err(failed(&prefix.cloned().unwrap_or_default()));
        blobs.map(|blob| meta(&blob?)).boxed()
    }

    async fn put_in_mode(&self, put: PutBlob<'_>, path: &Path, mode: PutMode) -> Result<PutResult> {
        let unmet = |source| match mode {
            PutMode::Create => Error::AlreadyExists { path: path.to_string(), source },
            _ => Error::Precondition { path: path.to_string(), source },
        };
        let put = match &mode {
            PutMode::Overwrite => put,
            PutMode::Create => put.if_absent(),
            PutMode::Update(version) => match version.e_tag.as_ref().and_then(|tag| tag.parse().ok()) {
                Some(revision @ 1..) => put.if_revision(Revision(revision)),
                _ => return Err(unmet("the update has no ETag of this store".into())),
            },
        };
        // Check the key of a conflict, because reading the source of a copy can also fail with one.
        let key = self.manifest_key(path.as_ref());
        match put.await {
            Err(error) if is_conflict(&error) && error.key() == Some(key.as_bytes()) => Err(unmet(error.into())),
            ended => ended.map(put_result).map_err(failed(path)),
        }
    }
}

#[derive(Debug)]
struct Multipart {
    /// The upload in progress, or `None` once it has been completed or aborted.
    upload: Option<Upload>,
    path: Path,
}

#[async_trait]
impl MultipartUpload for Multipart {
    /// Adds a part to the upload. The part is split into pieces before this call returns, so parts can have any size
    /// and can finish in any order.
    fn put_part(&mut self, part: PutPayload) -> UploadPart {
        let Some(upload) = &mut self.upload else { return Box::pin(ready(Err(upload_finished_error()))) };
        let mut writes = Vec::new();
        for mut chunk in part {
            writes.extend(iter::from_fn(|| upload.cut(&mut chunk)));
        }
        Box::pin(
            stream::iter(writes)
                .buffer_unordered(CONCURRENT_PIECES_MAX)
                .map_ok(drop)
                .map_err(failed(&self.path))
                .try_collect(),
        )
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.upload
            .take()
            .ok_or_else(upload_finished_error)?
            .commit(None)
            .await
            .map(put_result)
            .map_err(failed(&self.path))
    }

    /// Aborts the upload. Succeeds without doing anything if `complete` or `abort` was already called, because
    /// `WriteMultipart` calls `abort` when `complete` fails, and an error here would mask the original error.
    async fn abort(&mut self) -> Result<()> {
        let Some(upload) = self.upload.take() else { return Ok(()) };
        upload.abort().await.map_err(failed(&self.path))
    }
}

/// Returns the prefix of all blob names under `path`: the path with a trailing slash, or an empty string for the root.
fn directory(path: Option<&Path>) -> String {
    path.filter(|path| !path.as_ref().is_empty()).map_or_default(|path| format!("{path}/"))
}

fn meta(blob: &Blob) -> Result<ObjectMeta> {
    let location = Path::parse(&blob.name)?;
    if location.as_ref() != blob.name {
        return Err(generic(format!(
            "the blob {:?} is not a valid path, because it has a leading or trailing slash",
            blob.name
        )));
    }
    Ok(ObjectMeta {
        location,
        last_modified: blob.modified.into(),
        size: blob.size,
        e_tag: Some(blob.revision.to_string()),
        version: None,
    })
}

fn put_result(blob: Blob) -> PutResult {
    PutResult { e_tag: Some(blob.revision.to_string()), version: None, extensions: Extensions::new() }
}

/// Returns a function that converts a client error into an `object_store` error. The original error, with its kind and
/// outcome, is kept as the source.
fn failed(path: &Path) -> impl Fn(error::Error) -> Error + use<> {
    let path = path.to_string();
    move |error| match error.kind() {
        ErrorKind::Denied => Error::PermissionDenied { path: path.clone(), source: error.into() },
        _ => generic(error),
    }
}

fn generic(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "kv", source: source.into() }
}

fn upload_finished_error() -> Error {
    generic("the upload is already completed or aborted")
}
