//! The interfaces that a node offers: [`grpc`] and [`http`]. Both hand the calls of clients that have no shard map to the
//! [`gateway`], which finds the right node for them. HTTP shares [`json`] with the socket server.

pub(crate) mod gateway;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod json;
