//! Serves a port with one task for each connection.
//!
//! The tasks run hyper's server. tonic's can't close connections one by one, and wraps every call in layers that kv does
//! not use.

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

/// A second protocol at a port.
#[derive(Clone)]
pub(crate) struct OtherProtocol {
    /// Its connections begin with this byte.
    pub(crate) first_byte: u8,
    /// Serves one of them. The future is dropped when the connection is to close.
    pub(crate) serve: Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>,
}

/// Serves until `closing` is cancelled, then waits until all connections are closed.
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

    // No new connections are accepted while the others close.
    drop((listener, open));
    let _gone = all_gone.recv().await;
}

/// Serves a connection if it speaks the other protocol, and otherwise gives it back.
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

        // The client gets a GOAWAY, and its open calls have some time to end.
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
