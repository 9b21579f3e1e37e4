//! Serves a port with one server for each connection, so that connections can be closed one by one.
//!
//! tonic closes connections in order (GOAWAY, open calls, end) either all at once or by age. A server for each
//! connection costs one more task.

use std::{convert::Infallible, io, sync::Arc};

use futures_util::{StreamExt, future::BoxFuture, stream};
use tokio::{sync::mpsc, time::sleep};
use tokio_util::sync::CancellationToken;
use tonic::{service::Routes, transport::Server};
use tower::layer::util::{Identity, Stack};

use super::{call_accounting::CountCalls, connection::Connection, listener::PortListener};
use crate::net::limits::eviction::CLOSE_WAIT;

/// The server of one connection.
pub(crate) type ConnectionServer = Server<Stack<CountCalls, Identity>>;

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
    server: ConnectionServer,
    routes: Routes,
    other: Option<OtherProtocol>,
    mut listener: PortListener,
    closing: CancellationToken,
) {
    let routes = routes.prepare();
    let (open, mut all_gone) = mpsc::channel::<Infallible>(1);
    loop {
        let (connection, _) = tokio::select! {
            biased;
            () = closing.cancelled() => break,
            accepted = listener.accept_next() => accepted,
        };

        let server = server.clone();
        let routes = routes.clone();
        let other = other.clone();
        let open = open.clone();
        let closing = closing.clone();
        tokio::spawn(async move {
            if let Some(connection) = offer(other, connection, &closing).await {
                serve_one(server, routes, connection, closing).await;
            }
            drop(open);
        });
    }

    // No new connections are accepted while the others close.
    drop((listener, open));
    let _gone = all_gone.recv().await;
}

/// Serves a connection if it speaks the other protocol, and otherwise gives it back.
async fn offer(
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
        () = state.told_to_close() => None,
    }
}

async fn serve_one(server: ConnectionServer, routes: Routes, connection: Connection, closing: CancellationToken) {
    let state = Arc::clone(connection.state());
    let one = stream::iter([Ok::<_, io::Error>(connection)]).chain(stream::pending());
    // A dropped connection counts as closing, which ends the server.
    let served = server.serve_with_incoming_shutdown(routes, one, state.told_to_close());
    let ends = async {
        tokio::select! {
            () = closing.cancelled() => state.close(),
            () = state.told_to_close() => {}
        }
        sleep(CLOSE_WAIT).await;
        state.abort();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        served = served => {
            if let Err(error) = served {
                tracing::error!(%error, "a connection can't be served");
            }
        }
        () = ends => {}
    }
}
