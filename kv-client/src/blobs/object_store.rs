//! A [`Bucket`] as an [`ObjectStore`]. A path is the name of a blob, and an ETag its revision.
//!
//! A copy reads and writes all bytes, because each piece belongs to one blob.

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

/// A stream of deletes has so many under way.
const CONCURRENT_DELETES_MAX: usize = 16;
/// A listing with a delimiter reads so many blobs of one directory. Then a new scan leaps behind the directory.
const SKIPPED_BLOBS_MAX: usize = 1_000;
/// A get of more bytes first reads [`SAMPLES`] random pieces.
const TRUSTED_BYTES_MAX: u64 = 256 * 1024 * 1024;
const SAMPLES: usize = 4;

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kv bucket {}", self.name.escape_debug())
    }
}

/// The bucket's own `put`, `get`, `head`, `list` and `delete` hide those of the trait, so use it as a `dyn ObjectStore`.
/// It refuses attributes and versions, and ignores tags. `MultipartStore` and `PaginatedListStore` are not supported.
///
/// The ETag is the revision. A copy moves all bytes through the client, and a rename is not atomic. A listing fails if a
/// blob's name is not a valid `Path`, such as `a//b`.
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
                // `0` is the character behind `/`.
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
        // Callers ask for the root to learn whether it is a file.
        let download = if path.as_ref().is_empty() { None } else { self.get(path).await.map_err(failed(path))? };
        download.ok_or_else(|| Error::NotFound { path: path.to_string(), source: "the blob is absent".into() })
    }

    /// `GetResult::bytes` allocates the whole range at once, so a manifest with a forged size would abort the process.
    /// Such a blob lacks nearly all of its pieces.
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
        // The source of a copy can fail with a conflict too.
        let key = self.manifest_key(path.as_ref());
        match put.await {
            Err(error) if is_conflict(&error) && error.key() == Some(key.as_bytes()) => Err(unmet(error.into())),
            ended => ended.map(written).map_err(failed(path)),
        }
    }
}

#[derive(Debug)]
struct Multipart {
    /// `None` once it is completed or aborted.
    upload: Option<Upload>,
    path: Path,
}

#[async_trait]
impl MultipartUpload for Multipart {
    /// The call itself cuts the pieces, so parts of any size may finish in any order.
    fn put_part(&mut self, part: PutPayload) -> UploadPart {
        let Some(upload) = &mut self.upload else { return Box::pin(ready(Err(ended()))) };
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
        self.upload.take().ok_or_else(ended)?.commit(None).await.map(written).map_err(failed(&self.path))
    }

    /// `WriteMultipart` aborts after a failed completion, and an error here would hide that one's.
    async fn abort(&mut self) -> Result<()> {
        let Some(upload) = self.upload.take() else { return Ok(()) };
        upload.abort().await.map_err(failed(&self.path))
    }
}

/// The beginning of all names below a path.
fn directory(path: Option<&Path>) -> String {
    path.filter(|path| !path.as_ref().is_empty()).map_or_else(String::new, |path| format!("{path}/"))
}

fn meta(blob: &Blob) -> Result<ObjectMeta> {
    let location = Path::parse(&blob.name)?;
    if location.as_ref() != blob.name {
        return Err(generic(format!(
            "the blob {:?} has no path, because of a slash at its beginning or end",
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

fn written(blob: Blob) -> PutResult {
    PutResult { e_tag: Some(blob.revision.to_string()), version: None, extensions: Extensions::new() }
}

/// Converts the client's errors. Each stays the source of the new one, with its kind and outcome.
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

fn ended() -> Error {
    generic("the upload is already completed or aborted")
}
