//! Sends and receives the frames of one WebSocket. The WebSocket library responds to pings and close frames, and this
//! module bounds how much it buffers.
//!
//! The library queues a pong for every ping it reads, so callers must flush before they read more.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{SinkExt, StreamExt};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    time::timeout,
};
use tokio_websockets::{CloseCode, Error, Message, ServerBuilder, WebSocketStream};

use crate::sockets::hub::socket::CloseReason;

/// Initial size of the WebSocket library's read buffer. Large messages make it grow.
const READ_BUFFER_BYTES: usize = 8 * 1024;
/// Size of the header of a control frame from a client, in bytes.
const CONTROL_HEADER_BYTES: usize = 6;
/// Maximum size of one WebSocket message on the wire, as a multiple of the message size limit. Even splitting a message
/// into one-byte fragments only makes it seven times larger. A client can therefore only exceed this limit by sending
/// empty fragments.
const FRAGMENTED_FACTOR: usize = 8;
/// How long a closing socket waits for the client to close its side. Up to `LINGER_BYTES` of input are discarded in
/// that time.
const LINGER: Duration = Duration::from_secs(2);
const LINGER_BYTES: u64 = 8 * 1024 * 1024;

/// A bidirectional byte stream to a client, with or without TLS.
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

/// A server-side WebSocket connection with a limit on the size of incoming messages.
pub(crate) struct Connection(WebSocketStream<MeteredIo>);

impl Connection {
    pub(crate) fn new(io: Box<dyn Io>, message_bytes_max: usize) -> Self {
        let meter = MeteredIo { io, read_bytes: 0, partial_bytes: 0, partial_bytes_peak: 0, partial_bytes_max: 0 };
        let mut connection = Self(ServerBuilder::new().serve(meter));
        connection.limit_messages(message_bytes_max);
        connection
    }

    pub(super) fn limit_messages(&mut self, bytes_max: usize) {
        self.0.limits_mut().set_max_payload_len(Some(bytes_max));
        self.0.get_mut().partial_bytes_max = bytes_max.saturating_mul(FRAGMENTED_FACTOR);
    }

    /// Polls for the next text, binary, ping or pong message.
    pub(super) fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<Result<Message, CloseReason>> {
        let message = match ready!(self.0.poll_next_unpin(context)) {
            Some(Ok(message)) if !message.is_close() => message,
            Some(Err(Error::PayloadTooLong { .. })) => {
                return Poll::Ready(Err(CloseReason::ByServer(CloseCode::MESSAGE_TOO_BIG, "the request is too large")));
            }
            _ => return Poll::Ready(Err(CloseReason::ByClient)),
        };

        // Pings and pongs can arrive between the fragments of a message.
        let meter = self.0.get_mut();
        meter.partial_bytes = if message.is_ping() || message.is_pong() {
            meter.partial_bytes.saturating_sub(CONTROL_HEADER_BYTES + message.as_payload().len())
        } else {
            0
        };
        Poll::Ready(Ok(message))
    }

    /// Flushes queued messages, and then waits for the next text, binary, ping or pong message.
    pub(crate) async fn receive(&mut self) -> Result<Message, CloseReason> {
        poll_fn(|context| {
            ready!(self.poll_flush(context))?;
            self.poll_receive(context)
        })
        .await
    }

    /// Queues a message for sending. The message is dropped if the socket is closing.
    pub(crate) fn send(&mut self, message: Message) {
        _ = self.0.start_send_unpin(message);
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CloseReason>> {
        self.0.poll_flush_unpin(context).map_err(|_| CloseReason::ByClient)
    }

    /// Returns the number of bytes received since the previous call.
    pub(super) fn take_read_bytes(&mut self) -> usize {
        std::mem::take(&mut self.0.get_mut().read_bytes)
    }

    /// Returns the number of bytes by which large messages have grown the read buffer, which never shrinks.
    pub(super) fn grown_bytes(&self) -> usize {
        self.0.get_ref().partial_bytes_peak.saturating_sub(READ_BUFFER_BYTES)
    }

    /// Flushes the queued messages and closes the socket gracefully.
    pub(crate) async fn close(mut self, ending: CloseReason) {
        if let CloseReason::ByServer(code, reason) = ending {
            self.send(Message::close(Some(code), reason));
        }

        let closing = async {
            self.0.flush().await.ok()?;
            let mut io = self.0.into_inner().io;
            io.shutdown().await.ok()?;
            // Unread input would make the kernel reset the connection, and the client could miss the last frames.
            tokio::io::copy(&mut io.take(LINGER_BYTES), &mut tokio::io::sink()).await.ok()
        };
        _ = timeout(LINGER, closing).await;
    }
}

/// An IO wrapper that counts the bytes the WebSocket library reads, since the library reports nothing about a message
/// until it is complete.
struct MeteredIo {
    io: Box<dyn Io>,
    read_bytes: usize,
    /// Number of bytes read since the last complete message.
    partial_bytes: usize,
    partial_bytes_peak: usize,
    partial_bytes_max: usize,
}

impl AsyncRead for MeteredIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.partial_bytes > self.partial_bytes_max {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }

        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(context, buffer))?;
        let bytes = buffer.filled().len() - before;
        self.read_bytes += bytes;
        self.partial_bytes += bytes;
        self.partial_bytes_peak = self.partial_bytes_peak.max(self.partial_bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MeteredIo {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
