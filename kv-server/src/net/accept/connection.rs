//! The I/O wrapper for an accepted connection. It applies the rate limits, and fails reads and writes once the
//! connection is aborted.
//!
//! On the HTTP port, hyper keeps a read buffer of up to 408 KiB per connection. The buffer grows whenever a read fills
//! it, and as needed to hold all headers of a request. Reads are therefore kept small, and large headers are charged to
//! the client memory limit.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::{socket::Socket, upload::UploadProgress};
use crate::net::{
    admission::{ConnectionState, Permit, Resource},
    limits::rate_limit::RateLimiter,
};

/// Maximum number of bytes that a connection may read before it yields to other tasks. Without this, a client that
/// sends continuously would monopolize the event loop.
const TURN_BYTES: usize = 128 * 1024;
/// Maximum size of a single socket read on the HTTP port, in bytes. A read of one more byte would fill hyper's buffer,
/// and make hyper double it.
const READ_BYTES_MAX: usize = 16 * 1024 - 1;
/// Number of bytes of hyper's read buffer that are exempt from the port's memory limit. Only growth beyond this size is
/// charged.
const UNCOUNTED_BYTES: usize = 2 * READ_BYTES_MAX;

/// An accepted network connection. It holds a connection permit until it is dropped, and its I/O fails once it is
/// aborted.
pub(crate) struct Connection {
    socket: Socket,
    state: Arc<ConnectionState>,
    rate_limiter: Option<RateLimiter>,
    /// The memory charged for hyper's read buffer, which never shrinks. Only set for connections without a rate
    /// limiter, which are those to the HTTP port.
    read_buffer: Option<Permit>,
    /// Number of bytes read since the connection last yielded to other tasks.
    turn_bytes: usize,
    /// The connection's first byte, if it was peeked at but not yet returned by a read.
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
    /// Creates a connection from an accepted socket.
    pub(crate) fn new(socket: Socket, state: Arc<ConnectionState>, rate_limiter: Option<RateLimiter>) -> Self {
        let read_buffer = rate_limiter.is_none().then(|| state.charge(Resource::PartialBytes, 0));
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

    /// Returns the state that the connection shares with its calls and its port.
    pub(crate) fn state(&self) -> &Arc<ConnectionState> {
        &self.state
    }

    /// Waits for the connection's first byte and returns it without consuming it. Returns `None` if the connection
    /// closes first.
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

    /// Records that the connection does not use HTTP/2, so that the rate limiter counts its bytes without parsing them
    /// as frames.
    pub(crate) fn leave_http2(&mut self) {
        if let Some(rate_limiter) = &mut self.rate_limiter {
            rate_limiter.leave_http2();
        }
    }

    /// Records the number of bytes written, if the write succeeded. They show that the client is reading, and the rate
    /// limiter allows it more HTTP/2 control frames in return.
    fn count_sent(&mut self, written: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(bytes)) = written {
            self.state.record_sent(*bytes);
            self.rate_limiter.iter_mut().for_each(|rate_limiter| rate_limiter.record_sent(*bytes));
        }
    }

    /// Passes a poll result through, but turns `Pending` into an error if the connection was aborted.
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

        // A connection that always has data to read must yield periodically, so that other tasks can run.
        if connection.turn_bytes >= TURN_BYTES {
            connection.turn_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = into.filled().len();
        let had_buffered =
            connection.rate_limiter.as_mut().is_some_and(|rate_limiter| rate_limiter.take_buffered(into));
        let read = if had_buffered {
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
            if connection.upload.record_read(bytes, connection.state.complete_bytes()) {
                connection.state.queues.all().iter().for_each(|queue| queue.report_progress());
            }
            if let Some(charge) = &mut connection.read_buffer {
                charge.set(connection.upload.read_bytes.saturating_sub(UNCOUNTED_BYTES).max(charge.amount()));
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
