//! The `Kv.Batch` call, with a codec that is optimized for many small operations.
//!
//! prost writes tags and varints one byte at a time, and in tonic's buffer each byte costs a `memcpy` call. Small
//! operations are therefore encoded into a `Vec` first and then copied in one piece. The wire format is unchanged.

use bytes::{Buf, BufMut};
use kv_proto::{
    limits::{MESSAGE_BYTES_MAX, OUTSTANDING_MAX},
    v1::{
        BatchRequest, BatchRequestMessage, BatchResponse, BatchResponseMessage, batch_request_message,
        batch_response_message,
    },
};
use prost::{EncodeError, Message, encode_length_delimiter};
use tonic::{
    Request, Response, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
    transport::Channel,
};

use super::outgoing::Outgoing;
use crate::net::convert::estimated_bytes;

/// Maximum size in bytes of an operation that is first encoded into a scratch buffer and then copied into the gRPC
/// message. Larger operations are encoded directly into the message, since the extra copy would cost more than it
/// saves.
const SMALL_OP_BYTES_MAX: usize = 4_096;

/// The protobuf tag of the `batch` field, which is the same in request and response messages.
const BATCH_TAG: u8 = 0x12;
/// The protobuf tag of the `BatchRequest.ops` field.
const OP_TAG: u8 = 0x0a;

/// Opens a `Kv.Batch` stream on `channel`.
pub(super) async fn open_batch(
    channel: Channel,
    request: Request<Outgoing>,
) -> Result<Response<Streaming<BatchResponseMessage>>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    grpc.ready().await.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
    grpc.streaming(request, PathAndQuery::from_static("/kv.v1.Kv/Batch"), BatchCodec).await
}

struct BatchCodec;

impl Codec for BatchCodec {
    type Encode = BatchRequestMessage;
    type Decode = BatchResponseMessage;
    type Encoder = BatchEncoder;
    type Decoder = BatchDecoder;

    fn encoder(&mut self) -> Self::Encoder {
        BatchEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        BatchDecoder::default()
    }
}

#[derive(Default)]
struct BatchEncoder {
    scratch: Vec<u8>,
}

impl BatchEncoder {
    fn write(&mut self, message: &BatchRequestMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), EncodeError> {
        let Some(batch_request_message::Message::Batch(batch @ BatchRequest { ops })) = &message.message else {
            return message.encode(buffer);
        };
        let length = batch.encoded_len();
        buffer.put_u8(BATCH_TAG);
        encode_length_delimiter(length, buffer)?;
        buffer.reserve(length);

        for op in ops {
            if op.operation.as_ref().is_some_and(|operation| estimated_bytes(operation) > SMALL_OP_BYTES_MAX) {
                buffer.put_u8(OP_TAG);
                op.encode_length_delimited(buffer)?;
            } else {
                self.scratch.clear();
                self.scratch.push(OP_TAG);
                op.encode_length_delimited(&mut self.scratch)?;
                buffer.put_slice(&self.scratch);
            }
        }
        Ok(())
    }
}

impl Encoder for BatchEncoder {
    type Item = BatchRequestMessage;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        self.write(&message, buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

/// Decodes batch responses. It preallocates the result vector based on the size of the previous batch, because growing
/// the vector would copy every result.
#[derive(Default)]
struct BatchDecoder {
    last_results: usize,
}

impl Decoder for BatchDecoder {
    type Item = BatchResponseMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Status> {
        use batch_response_message::Message::Batch;

        let bytes = buffer.copy_to_bytes(buffer.remaining());
        let mut message = BatchResponseMessage::default();
        if bytes.first() == Some(&BATCH_TAG) {
            let results = Vec::with_capacity(self.last_results.next_power_of_two());
            message.message = Some(Batch(BatchResponse { results, map: None }));
        }
        message.merge(bytes).map_err(|error| {
            Status::invalid_argument(format!("the data is not a valid kv protocol message: {error}"))
        })?;

        if let Some(Batch(batch)) = &message.message {
            self.last_results = batch.results.len().min(OUTSTANDING_MAX);
        }
        Ok(Some(message))
    }
}
