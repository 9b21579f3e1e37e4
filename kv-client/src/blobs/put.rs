//! Writes blobs by reading from a source, with a bounded number of piece writes in flight.

use std::fmt;

use bytes::{Bytes, BytesMut};
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{Blob, Bucket, CONCURRENT_PIECES_MAX, OnProgress, PIECE_BYTES, invalid, upload::Upload};
use crate::model::{
    error::{Error, Result},
    types::Revision,
    value::IntoValue,
};

impl Bucket {
    /// Writes a blob. Readers see the old blob until the new one is complete. If several writers race, the last to
    /// finish wins.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Client::put`](crate::Client::put). If the outcome is unknown, compare
    /// [`Blob::sha256`] to find out whether the write succeeded.
    pub fn put(&self, name: impl AsRef<str>, value: impl IntoValue) -> PutBlob<'static> {
        self.put_chunks(name.as_ref(), stream::iter([Ok(value.into())]).boxed())
    }

    /// Writes a blob from a stream of chunks of any size. At most one chunk and 16 pieces are held in memory at a time.
    ///
    /// # Errors
    /// Returns `Invalid` if the stream yields an error. Otherwise fails for the same reasons as [`Bucket::put`].
    pub fn put_stream<'a, Chunk: IntoValue, E: fmt::Display>(
        &self,
        name: impl AsRef<str>,
        chunks: impl Stream<Item = std::result::Result<Chunk, E>> + Send + 'a,
    ) -> PutBlob<'a> {
        let chunks = chunks.map(|chunk| chunk.map(Into::into).map_err(|error| unreadable(&error)));
        self.put_chunks(name.as_ref(), chunks.boxed())
    }

    /// Writes a blob from a reader, such as a `tokio::fs::File`.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Bucket::put_stream`].
    pub fn put_reader<'a>(&self, name: impl AsRef<str>, reader: impl AsyncRead + Send + 'a) -> PutBlob<'a> {
        let chunks = stream::try_unfold(Box::pin(reader), |mut reader| async move {
            let mut chunk = BytesMut::with_capacity(PIECE_BYTES);
            let bytes = reader.read_buf(&mut chunk).await.map_err(|error| unreadable(&error).with_source(error))?;
            Ok((bytes > 0).then(|| (chunk.freeze(), reader)))
        });
        self.put_chunks(name.as_ref(), chunks.boxed())
    }

    pub(super) fn put_chunks<'a>(&self, name: &str, chunks: BoxStream<'a, Result<Bytes>>) -> PutBlob<'a> {
        PutBlob { bucket: self.clone(), name: name.to_owned(), chunks, condition: None, on_progress: Box::new(drop) }
    }
}

fn unreadable(error: &dyn fmt::Display) -> Error {
    invalid(format!("the blob's source can't be read: {error}"))
}

/// A request to write a blob, created by [`Bucket::put`], [`Bucket::put_stream`] or [`Bucket::put_reader`].
///
/// In addition to writing the data, a put costs two transactions and up to two scans. Only a failure of the final
/// commit can leave it unknown whether the blob was written.
#[must_use = "nothing is written until it is awaited"]
pub struct PutBlob<'a> {
    bucket: Bucket,
    name: String,
    chunks: BoxStream<'a, Result<Bytes>>,
    condition: Option<Revision>,
    on_progress: OnProgress<'a>,
}

impl<'a> PutBlob<'a> {
    /// Writes the blob only if it is currently at this revision, where 0 means that it must not exist. The condition is
    /// checked both before the upload and at commit. If it does not hold, the call fails with `Conflict`.
    pub fn if_revision(mut self, revision: Revision) -> Self {
        self.condition = Some(revision);
        self
    }

    /// Writes the blob only if it does not exist yet. Otherwise the call fails with `Conflict`.
    pub fn if_absent(self) -> Self {
        self.if_revision(Revision(0))
    }

    /// Sets a progress callback, which is called after each stored piece with the number of bytes stored so far.
    pub fn on_progress(mut self, report: impl FnMut(u64) + Send + 'a) -> Self {
        self.on_progress = Box::new(report);
        self
    }

    async fn store(&mut self, upload: &mut Upload) -> Result<()> {
        let mut writes = FuturesUnordered::new();
        let mut chunk = Bytes::new();
        let mut has_more = true;
        let mut stored_bytes = 0;

        loop {
            while writes.len() < CONCURRENT_PIECES_MAX
                && let Some(write) = upload.cut(&mut chunk)
            {
                writes.push(write);
            }

            // If there is capacity for another write, the current chunk is exhausted. Writes keep making progress while
            // the source is stalled.
            let wants_chunk = has_more && writes.len() < CONCURRENT_PIECES_MAX;
            tokio::select! {
                biased;
                Some(written) = writes.next() => {
                    stored_bytes += written?;
                    (self.on_progress)(stored_bytes);
                }
                next = self.chunks.try_next(), if wants_chunk => match next? {
                    Some(next) => chunk = next,
                    None => {
                        has_more = false;
                        writes.extend(upload.cut_rest());
                    }
                },
                else => return Ok(()),
            }
        }
    }
}

impl<'a> IntoFuture for PutBlob<'a> {
    type Output = Result<Blob>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut upload = Upload::begin(&self.bucket, &self.name, self.condition).await?;
            if let Err(error) = self.store(&mut upload).await {
                upload.fail(&error).await;
                return Err(error);
            }
            upload.commit(self.condition).await
        })
    }
}

impl fmt::Debug for PutBlob<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutBlob").field("name", &self.name).field("condition", &self.condition).finish_non_exhaustive()
    }
}
