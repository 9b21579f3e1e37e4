//! The exchange between two nodes without HTTP/2, which costs less CPU for each message.
//!
//! The caller sends [`PREFACE`]. After it both ends send frames: a length of four bytes, big-endian, and an `Envelope` of that
//! length. The envelopes are those of the gRPC call `Exchange`. The connection is TCP or TLS, as that call's would be.
//!
//! An empty frame is a sign of life. The caller sends one at each tick. The callee sends one when bytes have arrived, a few times a
//! second at most. So the caller learns that its bytes get through, even in the middle of a long message.
//!
//! Invariant: silence is counted in ticks, and a stall of this node is one tick. A node that was stopped for a while does not
//! blame its peer.

use std::{io, sync::Arc, time::Duration};

use bytes::BytesMut;
use futures_util::{Stream, StreamExt};
use kv_proto::{limits::PEER_MESSAGE_BYTES_MAX, v1};
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, Interval, MissedTickBehavior, interval_at, timeout},
};
use tokio_util::codec::{Decoder, LengthDelimitedCodec};
use tonic::Status;

use crate::net::{dial::PingFrequency, limits::connection_state::ConnectionState};

/// The first bytes of such a connection. Neither HTTP nor TLS begins with the first of them.
pub(crate) const PREFACE: &[u8] = b"kv frames 1\n";
/// The reason for which a silent connection ends.
pub(super) const KEEPALIVE_TIMED_OUT: &str = "the peer gives no sign of life";

const LENGTH_BYTES: usize = 4;
/// Least room for a read. Decoded messages share the buffer that they came in, and keep it alive.
const READ_BYTES: usize = 8 * 1024;
/// A sender gives a larger buffer back at its next tick.
const RETAINED_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Most empty frames that may arrive at once. More end the connection: a caller gives up long before it has sent so many in vain.
const EMPTY_FRAMES_MAX: usize = 64;
/// Shortest time between two signs of life of the callee.
const KEEPALIVE_REPLY_INTERVAL: Duration = Duration::from_millis(250);

/// How long one end bears the silence of the other.
#[derive(Clone, Copy)]
struct KeepaliveTimeout {
    tick: Duration,
    ticks: u32,
}

/// Of callers, with the same limits as the pings of HTTP/2 give them.
const FREQUENT: KeepaliveTimeout = KeepaliveTimeout { tick: Duration::from_millis(500), ticks: 6 };
const RARE: KeepaliveTimeout = KeepaliveTimeout { tick: Duration::from_secs(5), ticks: 3 };
/// Of the callee.
const CALLEE: KeepaliveTimeout = KeepaliveTimeout { ticks: RARE.ticks + 1, ..RARE };

impl KeepaliveTimeout {
    fn of(pings: PingFrequency) -> Self {
        match pings {
            PingFrequency::Frequent => FREQUENT,
            PingFrequency::Rare => RARE,
        }
    }

    fn ticker(self) -> Interval {
        let mut ticker = interval_at(Instant::now() + self.tick, self.tick);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticker
    }
}

/// Reads frames, and notices silence.
struct FrameReader {
    buffer: BytesMut,
    codec: LengthDelimitedCodec,
    keepalive: KeepaliveTimeout,
    ticker: Interval,
    idle_ticks: u32,
    empty_frames_max: usize,
}

impl FrameReader {
    fn new(keepalive: KeepaliveTimeout, empty_frames_max: usize) -> Self {
        let codec = LengthDelimitedCodec::builder().max_frame_length(PEER_MESSAGE_BYTES_MAX).new_codec();
        Self { buffer: BytesMut::new(), codec, keepalive, ticker: keepalive.ticker(), idle_ticks: 0, empty_frames_max }
    }

    /// The next envelope that has arrived whole.
    fn take(&mut self) -> Result<Option<v1::Envelope>, Status> {
        let too_long = |_| Status::out_of_range(format!("a frame is longer than {PEER_MESSAGE_BYTES_MAX} bytes"));
        // The bound keeps a flood of empty frames from holding up the event loop.
        for _ in 0..=self.empty_frames_max {
            match self.codec.decode(&mut self.buffer).map_err(too_long)? {
                None => return Ok(None),
                Some(frame) if frame.is_empty() => {}
                Some(frame) => return kv_proto::frame::decode(frame.freeze()).map(Some),
            }
        }
        Err(Status::resource_exhausted("too many empty frames"))
    }

    /// Waits for more bytes, and returns their number: 0 at the end of the connection.
    async fn fill(&mut self, from: &mut (impl AsyncRead + Unpin)) -> Result<usize, Status> {
        if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 4 {
            self.buffer.reserve(READ_BYTES);
        }
        while self.idle_ticks < self.keepalive.ticks {
            tokio::select! {
                // Bytes that have arrived win over a tick, so a stall of this node is not taken for the peer's silence.
                biased;
                read = from.read_buf(&mut self.buffer) => {
                    self.idle_ticks = 0;
                    return read.map_err(io_error_status);
                }
                _ = self.ticker.tick() => self.idle_ticks += 1,
            }
        }
        Err(Status::unavailable(KEEPALIVE_TIMED_OUT))
    }

    /// The next envelope; `None` at the end of the connection.
    async fn next(&mut self, from: &mut (impl AsyncRead + Unpin)) -> Result<Option<v1::Envelope>, Status> {
        loop {
            if let Some(envelope) = self.take()? {
                return Ok(Some(envelope));
            }
            if self.fill(from).await? == 0 {
                return Ok(None);
            }
        }
    }
}

/// Writes one frame; an envelope without content gives an empty one.
async fn write(
    to: &mut (impl AsyncWrite + Unpin),
    buffer: &mut Vec<u8>,
    envelope: &v1::Envelope,
) -> Result<(), Status> {
    buffer.clear();
    buffer.extend([0; LENGTH_BYTES]);
    envelope.encode(buffer).expect("a vector grows");
    // The other end refuses a frame of this length too.
    let length = u32::try_from(buffer.len() - LENGTH_BYTES).unwrap_or(u32::MAX);
    buffer[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    to.write_all(buffer).await.map_err(io_error_status)?;
    to.flush().await.map_err(io_error_status)
}

fn io_error_status(error: io::Error) -> Status {
    Status::unavailable(error.to_string())
}

/// The end of a connection that has opened it, and sends.
pub(super) struct OutboundConnection<S> {
    stream: S,
    reader: FrameReader,
    /// The time from the greeting to its answer.
    pub(super) handshake_time: Duration,
}

impl<S: AsyncRead + AsyncWrite + Unpin> OutboundConnection<S> {
    /// Sends the preface and a greeting, and returns the answer.
    pub(super) async fn handshake(
        mut stream: S,
        pings: PingFrequency,
        hello: &v1::Envelope,
    ) -> Result<(Self, Option<v1::Envelope>), Status> {
        let began = Instant::now();
        stream.write_all(PREFACE).await.map_err(io_error_status)?;
        write(&mut stream, &mut Vec::new(), hello).await?;
        let mut reader = FrameReader::new(KeepaliveTimeout::of(pings), EMPTY_FRAMES_MAX);
        let answer = reader.next(&mut stream).await?;
        Ok((Self { stream, reader, handshake_time: began.elapsed() }, answer))
    }

    /// Sends envelopes until they end, the connection ends, or the callee sends one. Returns that one.
    pub(super) async fn send(
        self,
        mut envelopes: impl Stream<Item = v1::Envelope> + Unpin,
    ) -> Result<Option<v1::Envelope>, Status> {
        let Self { stream, mut reader, .. } = self;
        let (mut from, mut to) = tokio::io::split(stream);
        let mut ticker = reader.keepalive.ticker();
        let mut buffer = Vec::new();

        let send = async {
            loop {
                let envelope = tokio::select! {
                    biased;
                    envelope = envelopes.next() => envelope,
                    _ = ticker.tick() => {
                        buffer.clear();
                        buffer.shrink_to(RETAINED_BUFFER_BYTES_MAX);
                        Some(v1::Envelope::default())
                    }
                };
                let Some(envelope) = envelope else { return Ok(None) };
                write(&mut to, &mut buffer, &envelope).await?;
            }
        };

        // The callee's signs of life are read while a write is under way. So a silent peer ends even a write that
        // hangs.
        tokio::select! {
            biased;
            ended = send => ended,
            heard = reader.next(&mut from) => heard,
        }
    }
}

/// The end of a connection that has accepted it, and reads. Its incomplete frame counts for the memory of the port.
pub(super) struct InboundConnection<S> {
    stream: S,
    reader: FrameReader,
    state: Arc<ConnectionState>,
    counted_bytes: usize,
    last_keepalive: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> InboundConnection<S> {
    /// Reads the preface.
    pub(super) async fn open(mut stream: S, state: Arc<ConnectionState>) -> Result<Self, Status> {
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await.map_err(io_error_status)?;
        if preface != PREFACE {
            return Err(Status::invalid_argument("the connection begins neither with HTTP/2 nor with frames"));
        }
        state.count_complete(PREFACE.len());
        // The greeting must be the first frame.
        Ok(Self {
            stream,
            reader: FrameReader::new(CALLEE, 0),
            state,
            counted_bytes: 0,
            last_keepalive: Instant::now(),
        })
    }

    /// The next envelope; `None` at the end of the connection.
    pub(super) async fn next(&mut self) -> Result<Option<v1::Envelope>, Status> {
        loop {
            let before = self.reader.buffer.len();
            let envelope = self.reader.take()?;
            self.state.count_complete(before - self.reader.buffer.len());
            let held = self.reader.buffer.len();
            if held != self.counted_bytes {
                self.state.count_partial(std::mem::replace(&mut self.counted_bytes, held), held);
            }

            if envelope.is_some() {
                // The greeting has come, so signs of life are allowed from now on.
                self.reader.empty_frames_max = EMPTY_FRAMES_MAX;
                return Ok(envelope);
            }
            if self.reader.fill(&mut self.stream).await? == 0 {
                return Ok(None);
            }

            // Any bytes get an answer, so that the caller sees progress in the middle of a long frame.
            if self.last_keepalive.elapsed() >= KEEPALIVE_REPLY_INTERVAL {
                self.answer(&v1::Envelope::default()).await?;
            }
        }
    }

    /// Sends an envelope to the caller.
    pub(super) async fn answer(&mut self, envelope: &v1::Envelope) -> Result<(), Status> {
        self.last_keepalive = Instant::now();
        let written = timeout(CALLEE.tick, write(&mut self.stream, &mut Vec::new(), envelope)).await;
        written.unwrap_or_else(|_| Err(Status::unavailable("the peer does not read")))
    }
}

impl<S> Drop for InboundConnection<S> {
    fn drop(&mut self) {
        self.state.count_partial(self.counted_bytes, 0);
    }
}

#[cfg(test)]
mod tests;
