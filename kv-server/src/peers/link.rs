//! The sending side of a peer connection, over either a gRPC call or [`frames`](super::frames).

use futures_util::{Stream, StreamExt};
use kv_core::types::NodeId;
use kv_proto::{
    limits::PEER_MESSAGE_BYTES_MAX,
    v1::{self, envelope::Content, peer_client::PeerClient},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::frames::OutboundConnection;
use crate::net::{
    accept::socket,
    dial::{Dialer, PingFrequency},
};

/// Maximum number of envelopes (message batches) that a gRPC connection to a peer buffers before its socket. Any
/// further messages wait in the connection's send queue.
const ENVELOPES_MAX: usize = 2;

/// An outbound peer connection on which the handshake response has been received.
pub(super) enum Link {
    Grpc { envelopes: mpsc::Sender<v1::Envelope>, inbound: Box<Streaming<v1::Envelope>> },
    Frames(Box<OutboundConnection<Box<dyn socket::Stream>>>),
}

/// The result of a handshake: the connection and the peer's first message, or the reason for the failure.
pub(super) type HandshakeResult = Result<(Link, Option<Content>), LinkError>;

/// Why a connection to a peer broke or could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("small packets arrive, but large ones are lost; check the MTU of the path")]
    LargePacketsLost,
    #[error("the peer is unresponsive")]
    Unresponsive,
    /// The given node, which is one of the two ends, has just joined, and either it or the other end doesn't know yet.
    #[error("{1}")]
    Joining(NodeId, String),
    #[error("{0}")]
    Other(String),
}

impl<T: Into<String>> From<T> for LinkError {
    fn from(reason: T) -> Self {
        Self::Other(reason.into())
    }
}

impl Link {
    /// Opens a connection with the `Exchange` gRPC call, which every version supports, and performs the handshake.
    pub(super) async fn open_grpc(
        dialer: &Dialer,
        address: &str,
        pings: PingFrequency,
        hello: impl Fn() -> v1::PeerHello,
    ) -> HandshakeResult {
        let channel = dialer.connect(address, address, pings).await.map_err(|error| error.to_string())?;
        let (envelopes, outgoing) = mpsc::channel(ENVELOPES_MAX);
        envelopes
            .try_send(hello_envelope(hello()))
            .map_err(|_| "the connection has no buffer space for the handshake".to_owned())?;
        let mut client = PeerClient::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        let mut inbound = client.exchange(ReceiverStream::new(outgoing)).await.map_err(reason)?.into_inner();
        let first = inbound.message().await.map_err(reason)?;
        Ok((Self::Grpc { envelopes, inbound: Box::new(inbound) }, first.and_then(|first| first.content)))
    }

    /// Opens a connection with the framed protocol and performs the handshake.
    pub(super) async fn open_frames(
        dialer: &Dialer,
        address: &str,
        pings: PingFrequency,
        hello: impl Fn() -> v1::PeerHello,
    ) -> HandshakeResult {
        let stream = dialer.connect_raw(address).await.map_err(|error| error.to_string())?;
        let (sending, first) =
            OutboundConnection::handshake(stream, pings, &hello_envelope(hello())).await.map_err(reason)?;
        Ok((Self::Frames(Box::new(sending)), first.and_then(|first| first.content)))
    }

    /// Sends envelopes until `outgoing` is exhausted or the connection closes, and returns the reason it stopped.
    pub(super) async fn send(self, mut outgoing: impl Stream<Item = v1::Envelope> + Unpin) -> LinkError {
        let heard = match self {
            Self::Frames(sending) => sending.send(outgoing).await,
            Self::Grpc { envelopes, mut inbound } => {
                let send = async {
                    // Reserve channel capacity first, so that anything taken from the queue is sent immediately.
                    while let Ok(permit) = envelopes.reserve().await
                        && let Some(envelope) = outgoing.next().await
                    {
                        permit.send(envelope);
                    }
                };
                tokio::select! {
                    () = send => Ok(None),
                    heard = inbound.message() => heard,
                }
            }
        };
        match heard {
            Ok(Some(_)) => "the peer sent a message on a connection that is receive-only for it".into(),
            Ok(None) => "the connection was closed".into(),
            Err(status) => reason(status),
        }
    }
}

fn hello_envelope(hello: v1::PeerHello) -> v1::Envelope {
    v1::Envelope { content: Some(Content::Hello(hello)) }
}

fn reason(status: Status) -> LinkError {
    match status.code() {
        // Every version serves this call on its peer port.
        Code::Unimplemented => "this is not a node's peer port; is it the client or HTTP port?".into(),
        Code::DeadlineExceeded => LinkError::Unresponsive,
        _ => status.message().into(),
    }
}
