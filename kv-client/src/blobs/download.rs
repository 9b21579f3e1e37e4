//! Downloads a blob, reading its pieces ahead of the consumer and verifying them.
//!
//! Each read runs as its own task. A plain future would miss its deadline while waiting for a slow consumer to poll it.

use std::{
    collections::VecDeque,
    fmt,
    ops::{Bound, Range, RangeBounds},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use ring::digest;
use tokio::task::JoinHandle;

use super::{Blob, Bucket, CONCURRENT_PIECES_MAX, PIECE_BYTES};
use crate::model::error::{Error, ErrorKind, Result, shown};

const PIECE: u64 = PIECE_BYTES as u64;

/// A [`Stream`] of a blob's contents in chunks, created by [`Bucket::get`]. It reads at most 16 pieces ahead.
///
/// The stream ends after the first error. `Conflict` means that the blob was replaced or deleted and its [grace
/// period](Bucket::grace) has expired. `Corrupt` means that another program modified the blob's keys. A full download
/// verifies the SHA-256 before yielding the last chunk; a range download verifies only the sizes of the pieces.
#[must_use = "nothing is read until the stream is"]
pub struct Download {
    bucket: Bucket,
    blob: Blob,
    /// The byte range of the blob that has not been yielded yet.
    left: Range<u64>,
    /// The tasks that prefetch the blob's next pieces, in piece order.
    reads: VecDeque<JoinHandle<Result<Bytes>>>,
    /// The running SHA-256 of the downloaded bytes, or `None` if only part of the blob is being read.
    digest: Option<digest::Context>,
    /// The error that terminated the stream, if any.
    failure: Option<Error>,
}

impl Download {
    pub(super) fn new(bucket: Bucket, blob: Blob) -> Self {
        Self { bucket, left: 0..0, blob, reads: VecDeque::new(), digest: None, failure: None }.range(..)
    }

    /// Returns the metadata of the blob being downloaded.
    #[must_use]
    pub fn blob(&self) -> &Blob {
        &self.blob
    }

    /// Sets the byte range to download, clamped to the blob's size. This also clears any earlier error, so it can be
    /// used to resume a failed download.
    pub fn range(mut self, range: impl RangeBounds<u64>) -> Self {
        let start = match range.start_bound() {
            Bound::Included(first) => *first,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.stop();
        self.failure = None;
        self.left = start..end.min(self.blob.size);
        self.digest = (self.left == (0..self.blob.size)).then(|| digest::Context::new(&digest::SHA256));
        self
    }

    /// Returns the number of bytes that the download has not yielded yet. The count remains valid after an error.
    #[must_use]
    pub fn remaining(&self) -> u64 {
        self.left.end.saturating_sub(self.left.start)
    }

    /// Returns the next chunk, or `None` when the download is finished. Cancel safe: no chunk is lost if the future is
    /// dropped.
    pub async fn next(&mut self) -> Option<Result<Bytes>> {
        StreamExt::next(self).await
    }

    /// Reads the rest of the download into memory.
    ///
    /// # Errors
    /// Returns the stream's error, even if an earlier read already returned it.
    pub async fn bytes(mut self) -> Result<Bytes> {
        let mut all = Vec::new();
        while let Some(chunk) = self.next().await {
            all.extend_from_slice(&chunk?);
        }
        self.failure.take().map_or(Ok(all.into()), Err)
    }

    /// Advances the download past `piece`, and returns the part of it that lies in the requested range. At the end of a
    /// full download, verifies the SHA-256.
    fn take(&mut self, piece: &Bytes) -> Result<Bytes> {
        let skipped = self.left.start % PIECE;
        let length = (PIECE - skipped).min(self.remaining());
        let is_last = length == self.remaining();
        if let Some(digest) = &mut self.digest {
            digest.update(piece);
            if is_last && digest.clone().finish().as_ref() != self.blob.sha256 {
                return Err(corruption_error(&self.blob, "its SHA-256 does not match"));
            }
        }

        self.left.start += length;
        Ok(piece.slice(skipped as usize..(skipped + length) as usize))
    }

    fn stop(&mut self) {
        self.reads.drain(..).for_each(|read| read.abort());
    }
}

impl Stream for Download {
    type Item = Result<Bytes>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.left.is_empty() || this.failure.is_some() {
            return Poll::Ready(None);
        }
        let numbers = this.left.start / PIECE..this.left.end.div_ceil(PIECE);
        for number in numbers.take(CONCURRENT_PIECES_MAX).skip(this.reads.len()) {
            this.reads.push_back(tokio::spawn(read(this.bucket.clone(), this.blob.clone(), number)));
        }
        let piece = ready!(this.reads[0].poll_unpin(context)).unwrap_or_else(|error| {
            Err(Error::not_applied(ErrorKind::Internal, format!("reading a piece: {error}")).with_source(error))
        });
        this.reads.pop_front();

        let chunk = piece.and_then(|piece| this.take(&piece));
        if let Err(error) = &chunk {
            this.failure = Some(error.clone());
            this.stop();
        }
        Poll::Ready(Some(chunk))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").field("blob", &self.blob).field("left", &self.left).finish_non_exhaustive()
    }
}

/// Reads the blob's piece (stored chunk) with index `number`, and checks that the piece has the expected size.
async fn read(bucket: Bucket, blob: Blob, number: u64) -> Result<Bytes> {
    let piece = bucket.read(&bucket.piece_key(blob.upload, number)).await?;
    if let Some(piece) = piece.filter(|piece| piece.value.len() as u64 == (blob.size - number * PIECE).min(PIECE)) {
        return Ok(piece.value);
    }
    match bucket.head(&blob.name).await? {
        Some(now) if now.upload == blob.upload => {
            Err(corruption_error(&blob, &format!("piece {number} is missing or has the wrong size")))
        }
        now => {
            let name = shown(blob.name.as_bytes());
            let message = format!("the blob {name} was replaced or deleted during the read; read it again");
            Err(Error::not_applied(ErrorKind::Conflict, message).with_current(now.map(|now| now.revision)))
        }
    }
}

fn corruption_error(blob: &Blob, cause: &str) -> Error {
    let name = shown(blob.name.as_bytes());
    Error::not_applied(ErrorKind::Corrupt, format!("the blob {name} is damaged: {cause}; write or restore it again"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Failure, MemoryKv};

    #[tokio::test]
    async fn a_download_that_has_failed_never_seems_complete() {
        let store = MemoryKv::new();
        let bucket = store.client().blobs("films");
        bucket.put("a", "whole").await.unwrap();
        let mut download = bucket.get("a").await.unwrap().unwrap();

        store.fail(Failure::new(ErrorKind::Denied).gets());
        download.next().await.unwrap().unwrap_err();
        assert_eq!(download.remaining(), 5);
        assert_eq!(download.bytes().await.unwrap_err().kind(), ErrorKind::Denied);
    }
}
