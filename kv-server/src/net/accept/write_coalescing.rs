//! Coalesces a connection's small writes into one system call.
//!
//! The HTTP/2 library writes and flushes each data frame of more than a few hundred bytes separately. Without
//! coalescing, every single get of such a value would cost a system call, a packet and a TLS record.
//!
//! Invariant: buffered bytes never wait for a later event. The connection's task sends them at the end of each poll.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::support::locks::lock;

/// Maximum number of bytes to coalesce. A write that would exceed this waits until the buffered bytes are sent.
const COALESCED_BYTES_MAX: usize = 16 * 1024;

/// A stream that buffers small writes and defers flushing them until the end of the task's current poll.
pub(super) struct CoalescingStream<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    unsent: Vec<u8>,
}

/// Runs `work` on a wrapper of `stream` that coalesces small writes. Returns the result of `work`, or an error if the
/// buffered bytes can't be sent. `work` must shut the stream down to guarantee that its final bytes are sent.
pub(super) async fn coalesce_writes<S: AsyncWrite + Unpin, F: Future>(
    stream: S,
    work: impl FnOnce(CoalescingStream<S>) -> F,
) -> io::Result<F::Output> {
    let buffered = Arc::new(Mutex::new(Buffered { stream, unsent: Vec::new() }));
    let mut work = pin!(work(CoalescingStream(Arc::clone(&buffered))));
    poll_fn(|context| {
        let worked = work.as_mut().poll(context);
        match lock(&buffered).poll_send(context) {
            Poll::Ready(Err(error)) if worked.is_pending() => Poll::Ready(Err(error)),
            _ => worked.map(Ok),
        }
    })
    .await
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            // Reallocating frees the buffer once it is empty, so an idle connection holds no memory here.
            self.unsent = self.unsent[written..].to_vec();
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).stream).poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut buffered = lock(&self.0);
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if buffered.unsent.len() + bytes > COALESCED_BYTES_MAX {
            ready!(buffered.poll_send(context))?;
        }
        if bytes > COALESCED_BYTES_MAX {
            return Pin::new(&mut buffered.stream).poll_write_vectored(context, slices);
        }

        buffered.unsent.reserve(bytes);
        for slice in slices {
            buffered.unsent.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = lock(&self.0);
        ready!(buffered.poll_send(context))?;
        Pin::new(&mut buffered.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn small_writes_are_flushed_when_the_task_yields() {
        let (near, mut far) = duplex(100);
        let work = coalesce_writes(near, |mut near| async move {
            near.write_u8(7).await.unwrap();
            near.flush().await.unwrap();
            assert!(far.read_u8().now_or_never().is_none());
            far.read_u8().await.unwrap()
        });
        assert_eq!(work.await.unwrap(), 7);
    }

    #[tokio::test]
    async fn writes_of_any_length_reach_a_slow_reader_in_order() {
        let lengths = [1, COALESCED_BYTES_MAX, 5, 3 * COALESCED_BYTES_MAX, 9_000, 9_000, 300];
        let pieces = lengths.map(|length| (0..length).map(|index| (index % 251) as u8).collect::<Vec<_>>());
        let expected = pieces.concat();
        let (near, mut far) = duplex(100);
        tokio::spawn(coalesce_writes(near, |mut near| async move {
            for piece in pieces {
                near.write_all(&piece).await.unwrap();
                assert!(lock(&near.0).unsent.len() <= COALESCED_BYTES_MAX);
            }
            near.shutdown().await.unwrap();
        }));

        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, expected);
    }

    #[tokio::test]
    async fn a_failed_send_aborts_the_task() {
        let (near, _) = duplex(100);
        let work = coalesce_writes(near, |mut near| async move {
            near.write_u8(7).await.unwrap();
            std::future::pending::<()>().await;
        });
        assert_eq!(work.await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
