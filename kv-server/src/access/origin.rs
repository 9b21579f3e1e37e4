//! Where a request comes from, and what it asks for.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    extract::{ConnectInfo, connect_info::Connected},
    serve::IncomingStream,
};
use kv_core::types::NodeId;
use kv_proto::v1;
use tonic::Extensions;

use crate::net::{
    accept::listener::PortListener, limits::connection_state::ConnectionState, port::Port, tls::Credentials,
};

/// The action that a caller attempts.
#[derive(Clone, Copy)]
pub(crate) enum Attempt<'a> {
    /// A call with this path.
    Call(Port, &'a str),
    /// To speak as this member.
    Handshake(NodeId),
    /// To have a node admitted.
    Join(&'a v1::JoinRequest),
}

/// The connection of a request.
#[derive(Clone)]
pub(crate) struct Origin(pub(super) Option<Arc<ConnectionState>>);

impl Origin {
    /// Finds it in the extensions of a gRPC or HTTP request.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        match extensions.get::<ConnectInfo<Self>>() {
            Some(ConnectInfo(origin)) => origin.clone(),
            None => Self(extensions.get().cloned()),
        }
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.0.as_deref()?.address()
    }

    pub(super) fn credentials(&self) -> Option<&Credentials> {
        self.0.as_deref()?.credentials()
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
