//! The interfaces that a node offers: [`grpc`] and [`http`]. Both hand the calls of clients that have no shard map to the
//! [`gateway`], which finds the right node for them.

pub(crate) mod gateway;
pub(crate) mod grpc;
pub(crate) mod http;
