//! A codec for bidirectional streams whose buffers start small and grow on demand.
//!
//! By default, tonic allocates two 8 KiB buffers per stream. They would make up most of an idle stream's memory, and a
//! port accepts tens of thousands of streams.

use std::marker::PhantomData;

use bytes::Buf;
use kv_proto::frame::{self, Frame};
use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

/// Initial capacity in bytes of a stream's encode and decode buffers.
const BUFFER_BYTES: usize = 128;
/// Responses that are ready at the same time are coalesced into one chunk until it reaches this size in bytes.
pub(super) const CHUNK_BYTES: usize = 32 * 1024;

/// A gRPC codec with small initial buffers, which encodes responses of type `A` and decodes requests of type `Q`.
pub(super) struct StreamCodec<A, Q>(PhantomData<fn(A) -> Q>);

impl<A, Q> Default for StreamCodec<A, Q> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<A: Message + 'static, Q: Frame> Codec for StreamCodec<A, Q> {
    type Encode = A;
    type Decode = Q;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<A: Message, Q> Encoder for StreamCodec<A, Q> {
    type Item = A;
    type Error = Status;

    fn encode(&mut self, response: A, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Reserve up front, so that even a small buffer grows in a single allocation.
        buffer.reserve(response.encoded_len());
        response.encode(buffer).expect("the buffer grows as needed");
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, CHUNK_BYTES)
    }
}

impl<A, Q: Frame> Decoder for StreamCodec<A, Q> {
    type Item = Q;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Q>, Status> {
        frame::decode(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, CHUNK_BYTES)
    }
}
