//! Python bindings for blob storage.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{
    FutureExt, TryStreamExt,
    future::{BoxFuture, Shared},
    stream,
};
use kv_client::blobs::{self, Bucket, Collect, DeleteBlob, PutBlob};
use pyo3::prelude::*;
use tokio::sync::mpsc;

use crate::{
    arguments::{BuilderExt, Text, Time, Unsigned, Value, condition},
    client::Client,
    connection::{Lifeline, StopSignal},
    errors::{Error, Result},
    results::{Data, timestamp},
    runtime::{ProcessLocal, StopReason},
    stream::{Item, Stream},
    waiter::Call,
};

/// Maximum number of chunks buffered between Python and the upload task.
const CHUNKS_MAX: usize = 2;

/// A bucket's name and its optional garbage collection grace period.
type BucketSpec = (Text, Option<Time>);

fn bucket_of(client: &Client, (name, grace): BucketSpec) -> Result<Bucket> {
    Ok(client.get()?.blobs(name.0).with(grace, |bucket, grace| bucket.grace(grace.0)))
}

/// Blob metadata as passed to Python: name, size in bytes, SHA-256 hash, commit time and revision.
type Blob = (String, u64, Data, f64, u64);

fn blob(blob: blobs::Blob) -> Blob {
    (blob.name, blob.size, Data(Bytes::copy_from_slice(&blob.sha256)), timestamp(blob.modified), blob.revision.0)
}

#[pyfunction]
pub(crate) fn head_blob(client: &Client, bucket: BucketSpec, name: Text) -> Result<Call> {
    let bucket = bucket_of(client, bucket)?;
    Ok(Call::new(async move { Ok(bucket.head(name.0).await?.map(blob)) }))
}

/// Opens a blob for download. The call returns the blob's metadata and a stream of its chunks, or `None` if the blob
/// doesn't exist.
#[pyfunction]
pub(crate) fn get_blob(
    client: &Client,
    bucket: BucketSpec,
    name: Text,
    start: Unsigned,
    end: Option<Unsigned>,
) -> Result<Call> {
    let connection = client.connection()?;
    let bucket = bucket_of(client, bucket)?;
    Ok(Call::new(async move {
        let Some(download) = bucket.get(name.0).await? else { return Ok(None) };
        let description = blob(download.blob().clone());
        let download = download.range(start.0..end.map_or(u64::MAX, |end| end.0));
        let chunks = download.map_ok(|chunk| Item::new(chunk.len(), Data(chunk)));
        Ok(Some((description, Stream::until_error(&connection, chunks))))
    }))
}

#[pyfunction]
pub(crate) fn list_blobs(client: &Client, bucket: BucketSpec, prefix: Text) -> Result<Stream> {
    let blobs = bucket_of(client, bucket)?.list(prefix.0).map_ok(|found| Item::new(found.name.len(), blob(found)));
    Ok(Stream::until_error(&*client.connection()?, blobs))
}

#[pyfunction]
pub(crate) fn delete_blob(
    client: &Client,
    bucket: BucketSpec,
    name: Text,
    if_revision: Option<Unsigned>,
) -> Result<Call> {
    let delete =
        bucket_of(client, bucket)?.delete(name.0).with(if_revision.map(Unsigned::revision), DeleteBlob::if_revision);
    Ok(Call::new(async { Ok(delete.await?) }))
}

#[pyfunction]
pub(crate) fn collect_garbage(client: &Client, bucket: BucketSpec, deep: bool) -> Result<Call> {
    let collect = bucket_of(client, bucket)?.collect_garbage().when(deep, Collect::deep);
    Ok(Call::new(async {
        let collected = collect.await?;
        Ok((collected.pieces, collected.uploads, collected.waiting))
    }))
}

/// A blob upload whose chunks are supplied by Python. The blob is only created by [`Self::commit`]. If the upload ends
/// in any other way, it is abandoned.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Upload(ProcessLocal<Arc<UploadState>>);

struct UploadState {
    /// Sends chunks to the upload task. Sending `None` explicitly marks the end of the blob.
    chunks: mpsc::Sender<Option<Bytes>>,
    result: Shared<BoxFuture<'static, Result<blobs::Blob>>>,
    lifeline: Lifeline,
}

#[pymethods]
impl Upload {
    #[new]
    fn new(
        client: &Client,
        bucket: BucketSpec,
        name: Text,
        if_absent: bool,
        if_revision: Option<Unsigned>,
    ) -> Result<Self> {
        let connection = client.connection()?;
        let condition = condition(if_absent, if_revision)?;
        let lifeline = connection.lifeline();

        let (chunks, received) = mpsc::channel(CHUNKS_MAX);
        let source = stream::try_unfold((received, lifeline.stop()), next_chunk);
        let put = bucket_of(client, bucket)?.put_stream(name.0, source).with(condition, PutBlob::if_revision);

        // The source stream drops its stop signal when it is exhausted. Hold a second one, so that closing the client
        // also waits for the commit or the cleanup.
        let stop = lifeline.stop();
        let task = connection.runtime.handle.spawn(put.into_future().inspect(|_| drop(stop)));
        let result = task.map(|ended| Ok(ended.map_err(|_| Error::panicked())??)).boxed().shared();
        Ok(Self(connection.own(Arc::new(UploadState { chunks, result, lifeline }))))
    }

    fn write(&self, chunk: Value) -> Result<Call> {
        let upload = Arc::clone(self.0.get()?);
        Ok(Call::with_bytes(chunk.0.len(), async move {
            if upload.chunks.send(Some(chunk.0)).await.is_err() {
                upload.result.clone().await?;
                return Err(Error::invalid("the blob is already committed"));
            }
            Ok(None::<bool>)
        }))
    }

    fn commit(&self) -> Result<Call> {
        let upload = Arc::clone(self.0.get()?);
        Ok(Call::new(async move {
            let _or_the_result_has_the_cause = upload.chunks.send(None).await;
            upload.result.clone().await.map(blob)
        }))
    }

    fn abort(&self) {
        if let Ok(upload) = self.0.get() {
            upload.lifeline.cancel();
        }
    }
}

type Source = (mpsc::Receiver<Option<Bytes>>, StopSignal);

async fn next_chunk((mut chunks, mut stop): Source) -> std::result::Result<Option<(Bytes, Source)>, &'static str> {
    let chunk = tokio::select! {
        biased;
        cause = stop.wait() => Err(if cause == StopReason::Owner { "the upload was aborted" } else { "the client was closed" }),
        Some(chunk) = chunks.recv() => Ok(chunk),
    };
    Ok(chunk?.map(|chunk| (chunk, (chunks, stop))))
}
