//! A web service built with axum. All handlers share one client, and client errors are mapped to HTTP status codes.
//!
//! `cargo run -p kv-client --example web_service [URL]` prints the service's address and serves until Ctrl-C.

mod common;

use axum::{
    Router,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::get,
};
use common::Failed;
use kv_client::{Bytes, Client, ErrorKind, Outcome};
use tokio::{net::TcpListener, signal};

async fn read(State(client): State<Client>, Path(name): Path<String>) -> Result<Response, Refusal> {
    let entry = client.get(format!("example/notes/{name}")).await?;
    Ok(entry.map(|entry| entry.value).ok_or(StatusCode::NOT_FOUND).into_response())
}

/// Handles a request to store a note. If the browser disconnects, axum drops this future, and the note is written
/// either once or not at all.
async fn write(State(client): State<Client>, Path(name): Path<String>, note: Bytes) -> Result<StatusCode, Refusal> {
    client.put(format!("example/notes/{name}"), note).await?;
    Ok(StatusCode::NO_CONTENT)
}

struct Refusal(kv_client::Error);

impl From<kv_client::Error> for Refusal {
    fn from(error: kv_client::Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        // The error message may contain the cluster's addresses, so log it rather than returning it.
        eprintln!("{}", self.0);
        let response = match (self.0.kind(), self.0.outcome()) {
            (_, Outcome::Unknown) => (StatusCode::GATEWAY_TIMEOUT, "the note may have been saved"),
            (ErrorKind::Invalid, _) => (StatusCode::BAD_REQUEST, "the name or the note is too long"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "nothing was changed; try again later"),
        };
        response.into_response()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    let service = Router::new().route("/notes/{name}", get(read).put(write)).with_state(client.clone());

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("curl -X PUT -d hello http://{}/notes/first", listener.local_addr()?);
    let stop = async { signal::ctrl_c().await.expect("the system allows a handler for Ctrl-C") };
    axum::serve(listener, service).with_graceful_shutdown(stop).await?;

    Ok(client.close().await?)
}
