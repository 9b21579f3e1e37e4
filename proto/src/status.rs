//! Packs an [`ErrorDetail`] into the `google.rpc.Status` that the `grpc-status-details-bin` trailer conventionally
//! carries, so that standard gRPC helpers in any language can unpack it. `Status` and `Any` are defined here to avoid
//! depending on a crate of Google's protos.

use bytes::Bytes;
use prost::Message;

use crate::v1::ErrorDetail;

/// The status of a failed call, wire-compatible with `google.rpc.Status`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RpcStatus {
    /// The gRPC status code.
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// A human-readable error message.
    #[prost(string, tag = "2")]
    pub message: String,
    /// Additional messages that describe the error in detail.
    #[prost(message, repeated, tag = "3")]
    pub details: Vec<Any>,
}

/// An encoded message tagged with its type, wire-compatible with `google.protobuf.Any`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Any {
    /// A URL that identifies the message's type. The part after the last slash is the fully qualified type name.
    #[prost(string, tag = "1")]
    pub type_url: String,
    /// The protobuf encoding of the wrapped message.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// The gRPC metadata key for server pushback on a failed call (gRFC A6). Its value is the number of milliseconds that
/// the client should wait before retrying automatically. A negative value forbids the retry.
pub const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Encodes the `grpc-status-details-bin` value for a failed call. `code` and `message` must match the call's gRPC
/// status code and `grpc-message`, because gRPC helpers in other languages reject a `google.rpc.Status` that differs
/// from them.
#[must_use]
pub fn to_details(code: i32, message: &str, detail: &ErrorDetail) -> Bytes {
    let any = Any { type_url: TYPE_URL.to_owned(), value: detail.encode_to_vec().into() };
    RpcStatus { code, message: message.to_owned(), details: vec![any] }.encode_to_vec().into()
}

/// Extracts the error detail from a `grpc-status-details-bin` value. Returns `None` if the value is malformed or
/// contains no kv error detail.
#[must_use]
pub fn from_details(bytes: &[u8]) -> Option<ErrorDetail> {
    let status = RpcStatus::decode(bytes).ok()?;
    let any = status.details.into_iter().find(|any| any.type_url == TYPE_URL)?;
    ErrorDetail::decode(any.value).ok()
}

const TYPE_URL: &str = "type.googleapis.com/kv.v1.ErrorDetail";
