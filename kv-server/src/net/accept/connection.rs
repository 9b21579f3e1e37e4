//! An accepted connection. It applies the rate limits, and fails once the connection is aborted.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::{
    read_buffer::{READ_BYTES_MAX, ReadBuffer},
    socket::Socket,
    upload::UploadProgress,
};
use crate::net::limits::{connection_state::ConnectionState, rate_limit::RateLimiter};

/// Bytes that a connection may read before other tasks run. Otherwise a client that sends without a pause would occupy
/// the event loop.
const TURN_BYTES: usize = 128 * 1024;

/// An accepted connection. It holds its permit until it is dropped, and fails once it is aborted.
pub(crate) struct Connection {
    socket: Socket,
    state: Arc<ConnectionState>,
    rate_limiter: Option<RateLimiter>,
    /// Present at the HTTP port, which has no rate limiter.
    read_buffer: Option<ReadBuffer>,
    /// Bytes read since other tasks last ran.
    turn_bytes: usize,
    /// The first byte, if it was looked at and is not read yet.
    peeked: Option<u8>,
    upload: UploadProgress,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.state.set_permit(None);
        self.state.close();
    }
}

impl Connection {
    /// Wraps an accepted socket.
    pub(crate) fn new(socket: Socket, state: Arc<ConnectionState>, rate_limiter: Option<RateLimiter>) -> Self {
        let read_buffer = rate_limiter.is_none().then(|| ReadBuffer::new(Arc::clone(&state)));
        Self {
            socket,
            state,
            rate_limiter,
            read_buffer,
            turn_bytes: 0,
            peeked: None,
            upload: UploadProgress::default(),
        }
    }

    /// Its shared state.
    pub(crate) fn state(&self) -> &Arc<ConnectionState> {
        &self.state
    }

    /// Waits for the first byte, which stays to be read. `None` if the connection ends before.
    pub(crate) async fn first_byte(&mut self) -> Option<u8> {
        let mut byte = [0];
        let mut into = ReadBuf::new(&mut byte);
        let read = poll_fn(|context| {
            let read = self.socket.poll(context, |stream, context| stream.poll_read(context, &mut into));
            self.unless_aborted(context, read)
        });
        read.await.ok()?;
        self.peeked = into.filled().first().copied();
        self.peeked
    }

    /// Notes that it does not speak HTTP/2: the rate limit takes all of its bytes for data.
    pub(crate) fn leave_http2(&mut self) {
        if let Some(rate_limiter) = &mut self.rate_limiter {
            rate_limiter.leave_http2();
        }
    }

    /// Credits sent bytes to the rate limit for frames.
    fn count_sent(&mut self, written: &Poll<io::Result<usize>>) {
        if let (Some(rate_limiter), Poll::Ready(Ok(bytes))) = (&mut self.rate_limiter, written) {
            rate_limiter.record_sent(*bytes);
        }
    }

    /// Returns the result, or an error if it is pending and the connection was aborted.
    fn unless_aborted<T>(&self, context: &Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_pending() && self.state.poll_aborted(context).is_ready() {
            return Poll::Ready(Err(io::Error::other("the node aborted the connection")));
        }
        polled
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let connection = &mut *self;
        if let Some(rate_limiter) = &mut connection.rate_limiter
            && rate_limiter.poll_ready(context).is_pending()
        {
            return self.unless_aborted(context, Poll::Pending);
        }

        // A connection that always has bytes yields now and then, so that other tasks get to run.
        if connection.turn_bytes >= TURN_BYTES {
            connection.turn_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = into.filled().len();
        let had_kept = connection.rate_limiter.as_mut().is_some_and(|rate_limiter| rate_limiter.take_buffered(into));
        let read = if had_kept {
            Poll::Ready(Ok(()))
        } else if let Some(byte) = connection.peeked.take_if(|_| into.remaining() > 0) {
            into.put_slice(&[byte]);
            Poll::Ready(Ok(()))
        } else if connection.read_buffer.is_some() {
            let bytes_max = READ_BYTES_MAX as u64;
            connection
                .socket
                .poll(context, |stream, context| Pin::new(&mut stream.take(bytes_max)).poll_read(context, into))
        } else {
            connection.socket.poll(context, |stream, context| stream.poll_read(context, into))
        };

        if read.is_pending() {
            connection.turn_bytes = 0;
            if let Some(rate_limiter) = &mut connection.rate_limiter {
                rate_limiter.record_drained();
            }
        } else {
            connection.socket.detect_unexpected_tls(&into.filled()[before..], &connection.state);
            let bytes = into.filled().len() - before;
            connection.turn_bytes += bytes;
            if let Some(read_buffer) = &mut connection.read_buffer {
                read_buffer.record_read(bytes);
            }
            if connection.upload.record_read(bytes, connection.state.whole_bytes()) {
                connection.state.report_progress();
            }
            if let Some(rate_limiter) = &mut connection.rate_limiter {
                let passed = rate_limiter.read(&into.filled()[before..]);
                into.set_filled(before + passed);
            }
        }
        self.unless_aborted(context, read)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.socket.poll(context, |stream, context| stream.poll_write(context, bytes));
        self.count_sent(&written);
        self.unless_aborted(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.socket.poll(context, |stream, context| stream.poll_write_vectored(context, slices));
        self.count_sent(&written);
        self.unless_aborted(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let done = self.socket.poll(context, |stream, context| stream.poll_flush(context));
        self.unless_aborted(context, done)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let done = self.socket.poll(context, |stream, context| stream.poll_shutdown(context));
        self.unless_aborted(context, done)
    }
}
