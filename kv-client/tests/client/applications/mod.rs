//! Tests the client in ordinary async programs, which drop futures, stop polling them, shut down runtimes and write
//! logs.

mod allocations;
mod closing;
mod logs;
mod polling;
mod random_callers;
mod runtimes;

use std::time::Duration;

use futures_util::{FutureExt, future::try_join_all};
use kv_client::{Call, Client, ClientBuilder};
use kv_core::router::WINDOW_MAX;

/// Timeout for calls and waits. Only a failing test should reach it.
const TIMEOUT: Duration = Duration::from_mins(1);

fn builder_with_long_deadline(url: &str) -> ClientBuilder {
    Client::builder().url(url).unwrap().deadline(TIMEOUT)
}

/// Starts a call by polling it once, asserts that it is still pending, and returns its future.
fn park<T>(call: impl IntoFuture<IntoFuture = Call<T>>) -> Call<T> {
    let mut call = call.into_future();
    assert!((&mut call).now_or_never().is_none());
    call
}

/// Makes enough concurrent writes to `key` to exceed the window of sequence numbers that a session may have
/// outstanding. The writes can't all succeed if an earlier write in the session never releases its sequence number.
async fn write_past_session_window(client: &Client, key: &str) {
    try_join_all((0..=WINDOW_MAX).map(|_| client.put(key, "v").into_future())).await.unwrap();
}
