//! Serves a port with one task per connection.
//!
//! The tasks run hyper's server directly. tonic's server can't close individual connections, and wraps every call in
//! layers that kv does not use.

use std::{convert::Infallible, pin::pin, sync::Arc};

use futures_util::future::BoxFuture;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::{sync::mpsc, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    call_accounting::CountedCalls, connection::Connection, listener::PortListener, write_coalescing::coalesce_writes,
};
use crate::net::{http2::Server, limits::eviction::CLOSE_TIMEOUT};

/// A protocol that is served on the same port as HTTP/2, and is recognized by a connection's first byte.
#[derive(Clone)]
pub(crate) struct OtherProtocol {
    /// The first byte of every connection that uses this protocol.
    pub(crate) first_byte: u8,
    /// Serves one connection that uses this protocol. The future is dropped when the connection should close.
    pub(crate) serve: Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>,
}

/// Accepts and serves connections until `closing` is cancelled, and then waits for all connections to close.
pub(crate) async fn serve(
    server: Server,
    calls: CountedCalls,
    other: Option<OtherProtocol>,
    mut listener: PortListener,
    closing: CancellationToken,
) {
    let (open, mut all_gone) = mpsc::channel::<Infallible>(1);
    loop {
        let (connection, _) = tokio::select! {
            biased;
            () = closing.cancelled() => break,
            accepted = listener.accept_next() => accepted,
        };

        let server = server.clone();
        let calls = calls.clone();
        let other = other.clone();
        let open = open.clone();
        let closing = closing.clone();
        tokio::spawn(async move {
            if let Some(connection) = try_other_protocol(other, connection, &closing).await {
                serve_one(server, calls, connection, closing).await;
            }
            drop(open);
        });
    }

    // Stop accepting new connections while the existing ones close.
    drop((listener, open));
    let _gone = all_gone.recv().await;
}

/// Checks the connection's first byte, and serves the connection with `other` if it uses that alternative protocol. If
/// it doesn't, returns the connection so that the caller can serve it with HTTP/2.
async fn try_other_protocol(
    other: Option<OtherProtocol>,
    mut connection: Connection,
    closing: &CancellationToken,
) -> Option<Connection> {
    let Some(other) = other else { return Some(connection) };
    let state = Arc::clone(connection.state());
    let served = async move {
        if connection.first_byte().await? != other.first_byte {
            return Some(connection);
        }
        connection.leave_http2();
        (other.serve)(connection).await;
        None
    };
    tokio::select! {
        biased;
        left = served => left,
        () = closing.cancelled() => None,
        () = state.until_closing() => None,
    }
}

async fn serve_one(server: Server, calls: CountedCalls, connection: Connection, closing: CancellationToken) {
    let state = &Arc::clone(connection.state());
    let served = coalesce_writes(connection, |stream| async move {
        let service = service_fn(move |request| calls.answer(state, request));
        let mut served = pin!(server.serve_connection(TokioIo::new(stream), service));
        tokio::select! {
            biased;
            () = closing.cancelled() => state.close(),
            () = state.until_closing() => {}
            ended = &mut served => return ended,
        }

        // Send the client a GOAWAY, and give its open calls some time to finish.
        served.as_mut().graceful_shutdown();
        if let Ok(ended) = timeout(CLOSE_TIMEOUT, &mut served).await {
            return ended;
        }
        state.abort();
        served.await
    });

    match served.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(?error, "connection failed"),
        Err(error) => tracing::debug!(%error, "can't write to a connection"),
    }
}
