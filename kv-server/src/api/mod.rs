//! A node's client APIs: [`grpc`] and [`http`]. Both pass requests from clients without a shard map to the [`gateway`],
//! which routes them to the right node. HTTP shares [`json`] with the socket server.

pub(crate) mod gateway;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod json;
