//! A framed protocol between two nodes that avoids HTTP/2, and so uses less CPU per message.
//!
//! The connecting side (the caller) sends [`PREFACE`]. After that, both sides send frames: a 4-byte big-endian length
//! followed by an `Envelope` of that length. The envelopes are the same as in the `Exchange` gRPC call, and so is the
//! underlying transport, TCP or TLS.
//!
//! An empty frame is a keepalive. The caller sends one on every tick. The accepting side (the callee) sends one when it
//! receives bytes, at most a few times per second. This lets the caller detect that its bytes are getting through, even
//! in the middle of a large message.
//!
//! Invariant: idle time is counted in ticks, and a stall of the local node counts as one tick. A node that was paused
//! for a while therefore doesn't time out its peer.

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

use crate::net::{
    admission::{ConnectionState, Permit, Resource},
    dial::PingFrequency,
};

/// The first bytes of a framed peer connection. The first byte alone distinguishes it from HTTP and TLS.
pub(crate) const PREFACE: &[u8] = b"kv frames 1\n";

const LENGTH_BYTES: usize = 4;
/// Number of bytes reserved when the read buffer is nearly full. Decoded messages share the buffer they arrived in and
/// keep it allocated.
const READ_BYTES: usize = 8 * 1024;
/// Maximum capacity that the send buffer retains. A larger buffer is shrunk on the next keepalive tick.
const RETAINED_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of consecutive keepalive frames in the read buffer. If there are more, the connection is closed. A
/// well-behaved sender would time out long before it sent that many without a reply.
const EMPTY_FRAMES_MAX: usize = 64;
/// Minimum interval between two keepalives from the accepting side of a connection.
const KEEPALIVE_REPLY_INTERVAL: Duration = Duration::from_millis(250);

/// A keepalive timeout: a connection is closed after `ticks` intervals of length `tick` without incoming data.
#[derive(Clone, Copy)]
struct KeepaliveTimeout {
    tick: Duration,
    ticks: u32,
}

/// The keepalive timeout on the connecting side of a peer connection with [`PingFrequency::Frequent`]. It equals the
/// HTTP/2 ping timeout that the connection would have over gRPC, as does `RARE`.
const FREQUENT: KeepaliveTimeout = KeepaliveTimeout { tick: Duration::from_millis(500), ticks: 6 };
const RARE: KeepaliveTimeout = KeepaliveTimeout { tick: Duration::from_secs(5), ticks: 3 };
/// The keepalive timeout on the accepting side of a peer connection. It is one keepalive interval longer than `RARE`,
/// the longest timeout on the connecting side.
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

/// Reads and decodes frames, and enforces the keepalive timeout.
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

    /// Decodes the next envelope from the buffer, skipping keepalives. Returns `None` if no complete envelope is
    /// buffered.
    fn take(&mut self) -> Result<Option<v1::Envelope>, Status> {
        let too_long = |_| Status::out_of_range(format!("a frame is longer than {PEER_MESSAGE_BYTES_MAX} bytes"));
        // The limit keeps a flood of empty frames from stalling the event loop.
        for _ in 0..=self.empty_frames_max {
            match self.codec.decode(&mut self.buffer).map_err(too_long)? {
                None => return Ok(None),
                Some(frame) if frame.is_empty() => {}
                Some(frame) => return kv_proto::frame::decode(frame.freeze()).map(Some),
            }
        }
        Err(Status::resource_exhausted("too many empty frames"))
    }

    /// Reads more bytes into the buffer and returns how many, or 0 at end of stream. Fails if the keepalive times out.
    async fn fill(&mut self, from: &mut (impl AsyncRead + Unpin)) -> Result<usize, Status> {
        if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 4 {
            self.buffer.reserve(READ_BYTES);
        }
        while self.idle_ticks < self.keepalive.ticks {
            tokio::select! {
                // Prefer available data over a tick, so that a local stall isn't mistaken for an unresponsive peer.
                biased;
                read = from.read_buf(&mut self.buffer) => {
                    self.idle_ticks = 0;
                    return read.map_err(io_error_status);
                }
                _ = self.ticker.tick() => self.idle_ticks += 1,
            }
        }
        Err(Status::deadline_exceeded("the peer is unresponsive"))
    }

    /// Reads the next envelope, or returns `None` at end of stream.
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

/// Writes `envelope` as one frame. An envelope without content produces an empty (keepalive) frame.
async fn write(
    to: &mut (impl AsyncWrite + Unpin),
    buffer: &mut Vec<u8>,
    envelope: &v1::Envelope,
) -> Result<(), Status> {
    buffer.clear();
    buffer.extend([0; LENGTH_BYTES]);
    envelope.encode(buffer).expect("a vector grows");
    // Saturating is safe, because the receiver also rejects a frame of length `u32::MAX`.
    let length = u32::try_from(buffer.len() - LENGTH_BYTES).unwrap_or(u32::MAX);
    buffer[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    to.write_all(buffer).await.map_err(io_error_status)?;
    to.flush().await.map_err(io_error_status)
}

fn io_error_status(error: io::Error) -> Status {
    Status::unavailable(error.to_string())
}

/// The connecting side of a framed peer connection, which sends the messages.
pub(super) struct OutboundConnection<S> {
    stream: S,
    reader: FrameReader,
    /// The time between sending the handshake and receiving the response.
    pub(super) handshake_time: Duration,
}

impl<S: AsyncRead + AsyncWrite + Unpin> OutboundConnection<S> {
    /// Sends the preface and the `hello` handshake, and returns the connection along with the peer's response.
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

    /// Sends envelopes and keepalives until `envelopes` is exhausted, the connection closes, or the peer sends an
    /// envelope. In the last case, returns the peer's envelope.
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

        // Read the peer's keepalives concurrently with writing, so that an unresponsive peer times out even if a write
        // is blocked.
        tokio::select! {
            biased;
            ended = send => ended,
            heard = reader.next(&mut from) => heard,
        }
    }
}

/// The accepting side of a peer connection that uses length-prefixed frames instead of gRPC. This side receives the
/// peer's messages. A partially received frame counts towards the memory limit that the listening port's connections
/// share.
pub(super) struct InboundConnection<S> {
    stream: S,
    reader: FrameReader,
    state: Arc<ConnectionState>,
    partial: Permit,
    last_keepalive: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> InboundConnection<S> {
    /// Reads and verifies the protocol preface of a newly accepted connection.
    pub(super) async fn open(mut stream: S, state: Arc<ConnectionState>) -> Result<Self, Status> {
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await.map_err(io_error_status)?;
        if preface != PREFACE {
            return Err(Status::invalid_argument("the connection uses neither HTTP/2 nor the framed protocol"));
        }
        state.count_complete(PREFACE.len());
        // The handshake must be the first frame, so no empty frames are allowed yet.
        Ok(Self {
            stream,
            reader: FrameReader::new(CALLEE, 0),
            partial: state.charge(Resource::PartialBytes, 0),
            state,
            last_keepalive: Instant::now(),
        })
    }

    /// Reads the next envelope, or returns `None` at end of stream. Sends keepalives while data is arriving.
    pub(super) async fn next(&mut self) -> Result<Option<v1::Envelope>, Status> {
        loop {
            let before = self.reader.buffer.len();
            let envelope = self.reader.take()?;
            self.state.count_complete(before - self.reader.buffer.len());
            self.partial.set(self.reader.buffer.len());

            if envelope.is_some() {
                // The handshake has arrived, so keepalives are allowed from now on.
                self.reader.empty_frames_max = EMPTY_FRAMES_MAX;
                return Ok(envelope);
            }
            if self.reader.fill(&mut self.stream).await? == 0 {
                return Ok(None);
            }

            // Acknowledge any incoming bytes, so that the sender can detect progress in the middle of a large frame.
            if self.last_keepalive.elapsed() >= KEEPALIVE_REPLY_INTERVAL {
                self.answer(&v1::Envelope::default()).await?;
            }
        }
    }

    /// Sends an envelope back to the connecting peer. Fails if the write times out.
    pub(super) async fn answer(&mut self, envelope: &v1::Envelope) -> Result<(), Status> {
        self.last_keepalive = Instant::now();
        let written = timeout(CALLEE.tick, write(&mut self.stream, &mut Vec::new(), envelope)).await;
        written.unwrap_or_else(|_| Err(Status::unavailable("the peer is not reading")))
    }
}

#[cfg(test)]
mod tests;
