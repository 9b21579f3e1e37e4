//! The network protocol of kv: gRPC services and messages.
//!
//! The protos are under `kv/v1/`. The code generated from them is committed, so that a build needs no protoc; a test
//! fails if the two differ. Every `bytes` field is a [`bytes::Bytes`], so that a value is not copied between the socket
//! and the store. [`frame`] bounds the length of lists before a message is decoded. [`convert`] checks all else, and turns
//! messages into the types of kv-core, for client and server alike. [`methods`] is the table of all methods.

pub mod convert;
pub mod frame;
pub mod limits;
pub mod methods;
pub mod status;

/// Version 1 of the protocol.
pub mod v1 {
    #![allow(clippy::all, clippy::pedantic)]
    include!("generated/kv.v1.rs");
}

/// The protos as a compiled descriptor set, which the server offers by gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/kv.v1.descriptors.bin");

/// The protocol version in Hello and PeerHello.
pub const PROTOCOL: u32 = 1;

/// Metadata key of a unary call that the receiving node must answer itself and not forward. The value is ignored.
pub const HERE_ONLY: &str = "kv-here-only";

/// Metadata key with `Bearer` and the caller's token.
pub const AUTHORIZATION: &str = "authorization";

/// Optional metadata key with the name of the token's user. The token of another user is refused then.
pub const USER: &str = "kv-user";

/// Metadata key of a unary call that names the cluster which the caller expects: 32 hexadecimal digits.
pub const CLUSTER: &str = "kv-cluster";
