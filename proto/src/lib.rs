//! The kv network protocol: gRPC services and messages.
//!
//! The proto files are in `kv/v1/`. The generated code is committed so that building does not require protoc, and a
//! test fails if it is out of date. Every `bytes` field is a [`bytes::Bytes`], so values are not copied between the
//! socket and the store.
//!
//! [`frame`] limits the length of repeated fields before a message is decoded. [`convert`] does the remaining
//! validation and converts messages to kv-core types, for both the client and the server. [`methods`] lists all methods
//! and their properties.

pub mod convert;
pub mod frame;
pub mod limits;
pub mod methods;
pub mod status;

/// The generated messages and services for version 1 of the protocol.
pub mod v1 {
    #![allow(clippy::all, clippy::pedantic)]
    include!("generated/kv.v1.rs");
}

/// The proto files as an encoded `FileDescriptorSet`, which the server exposes through gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/kv.v1.descriptors.bin");

/// The protocol version sent in the `Hello` and `PeerHello` handshake messages.
pub const PROTOCOL: u32 = 1;

/// The gRPC metadata key that requires the receiving node to handle a unary call itself instead of forwarding it. The
/// value is ignored.
pub const HERE_ONLY: &str = "kv-here-only";

/// The gRPC metadata key that carries the client's credentials, as `Bearer TOKEN`.
pub const AUTHORIZATION: &str = "authorization";

/// The optional gRPC metadata key with which a client specifies its user name. If it is set, the call is rejected when
/// the token belongs to any other user.
pub const USER: &str = "kv-user";

/// The gRPC metadata key with which a unary call specifies the cluster id that the client expects, as 32 hexadecimal
/// digits.
pub const CLUSTER: &str = "kv-cluster";
