//! The connection that a request arrived on, and the action that it attempts.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    extract::{ConnectInfo, connect_info::Connected},
    serve::IncomingStream,
};
use kv_core::types::NodeId;
use kv_proto::v1;
use tonic::Extensions;

use crate::net::{accept::listener::PortListener, admission::ConnectionState, port::Port, tls::Credentials};

/// An action that a caller needs authorization for.
#[derive(Clone, Copy)]
pub(crate) enum Attempt<'a> {
    /// A request to the given port and path.
    Call(Port, &'a str),
    /// A peer handshake in which the caller claims to be the given node.
    Handshake(NodeId),
    /// A request to add a node to the cluster.
    Join(&'a v1::JoinRequest),
}

/// The connection that a request arrived on, if any.
#[derive(Clone)]
pub(crate) struct Origin(pub(super) Option<Arc<ConnectionState>>);

impl Origin {
    /// Extracts the connection from the extensions of a gRPC or HTTP request.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        match extensions.get::<ConnectInfo<Self>>() {
            Some(ConnectInfo(origin)) => origin.clone(),
            None => Self(extensions.get().cloned()),
        }
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.0.as_deref()?.address
    }

    pub(super) fn credentials(&self) -> Option<&Credentials> {
        self.0.as_deref()?.credentials.get()
    }
}

impl From<Arc<ConnectionState>> for Origin {
    fn from(connection: Arc<ConnectionState>) -> Self {
        Self(Some(connection))
    }
}

impl Connected<IncomingStream<'_, PortListener>> for Origin {
    fn connect_info(stream: IncomingStream<'_, PortListener>) -> Self {
        Self(Some(Arc::clone(stream.io().state())))
    }
}
