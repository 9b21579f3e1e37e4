//! The put of a blob: reads a source, and keeps a bounded number of its pieces under way.

use std::fmt;

use bytes::{Bytes, BytesMut};
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{Blob, Bucket, CONCURRENT_PIECES_MAX, OnProgress, PIECE_BYTES, invalid, upload::Upload};
use crate::model::{error::Result, types::Revision, value::IntoValue};

impl Bucket {
    /// Writes a blob. Readers see the old one until the new one is whole. Of concurrent writers, the last to finish wins.
    ///
    /// # Errors
    /// As [`Client::put`](crate::Client::put). After an unknown outcome, compare [`Blob::sha256`].
    pub fn put(&self, name: impl AsRef<str>, value: impl IntoValue) -> PutBlob<'static> {
        self.put_chunks(name.as_ref(), stream::iter([Ok(value.into())]).boxed())
    }

    /// Writes a blob from chunks of any size. It holds one chunk and 16 pieces at a time.
    ///
    /// # Errors
    /// `Invalid` if the stream gives an error; otherwise as [`Bucket::put`].
    pub fn put_stream<'a, Chunk: IntoValue, E: fmt::Display>(
        &self,
        name: impl AsRef<str>,
        chunks: impl Stream<Item = std::result::Result<Chunk, E>> + Send + 'a,
    ) -> PutBlob<'a> {
        let chunks = chunks.map(|chunk| {
            chunk.map(Into::into).map_err(|error| invalid(format!("the blob's source can't be read: {error}")))
        });
        self.put_chunks(name.as_ref(), chunks.boxed())
    }

    /// Writes a blob from a reader, such as a `tokio::fs::File`.
    ///
    /// # Errors
    /// As [`Bucket::put_stream`].
    pub fn put_reader<'a>(&self, name: impl AsRef<str>, reader: impl AsyncRead + Send + 'a) -> PutBlob<'a> {
        let chunks = stream::try_unfold(Box::pin(reader), |mut reader| async move {
            let mut chunk = BytesMut::with_capacity(PIECE_BYTES);
            reader.read_buf(&mut chunk).await.map(|bytes| (bytes > 0).then_some((chunk, reader)))
        });
        self.put_stream(name, chunks)
    }

    pub(super) fn put_chunks<'a>(&self, name: &str, chunks: BoxStream<'a, Result<Bytes>>) -> PutBlob<'a> {
        PutBlob { bucket: self.clone(), name: name.to_owned(), chunks, condition: None, on_progress: Box::new(drop) }
    }
}

/// The put of a blob; made by [`Bucket::put`], [`Bucket::put_stream`] and [`Bucket::put_reader`].
///
/// Beside its pieces, a put costs two transactions and up to two scans. Only its final commit can have an unknown
/// outcome.
#[must_use = "nothing is written until it is awaited"]
pub struct PutBlob<'a> {
    bucket: Bucket,
    name: String,
    chunks: BoxStream<'a, Result<Bytes>>,
    condition: Option<Revision>,
    on_progress: OnProgress<'a>,
}

impl<'a> PutBlob<'a> {
    /// Writes only if the blob is at this revision, both before the upload and at its commit; 0 stands for an absent blob.
    /// Otherwise the call fails with `Conflict`.
    pub fn if_revision(mut self, revision: Revision) -> Self {
        self.condition = Some(revision);
        self
    }

    /// Writes only if the blob is absent. Otherwise the call fails with `Conflict`.
    pub fn if_absent(self) -> Self {
        self.if_revision(Revision(0))
    }

    /// Calls `tell` after each piece, with the bytes that are stored so far.
    pub fn on_progress(mut self, tell: impl FnMut(u64) + Send + 'a) -> Self {
        self.on_progress = Box::new(tell);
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

            // With room for a write, the chunk is used up. The writes go on while the source is silent.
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
