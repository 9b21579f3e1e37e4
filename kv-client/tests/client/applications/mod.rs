//! The client in ordinary async programs, which drop futures, leave them unpolled, end runtimes and write logs.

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

/// Only a test that fails waits so long.
const PATIENCE: Duration = Duration::from_secs(60);

fn patient(url: &str) -> ClientBuilder {
    Client::builder().url(url).unwrap().deadline(PATIENCE)
}

/// Polls a call once.
fn park<T>(call: impl IntoFuture<IntoFuture = Call<T>>) -> Call<T> {
    let mut call = call.into_future();
    assert!((&mut call).now_or_never().is_none());
    call
}

/// Writes more often than a session allows while an earlier write keeps its stamp.
async fn outrun_the_window(client: &Client, key: &str) {
    try_join_all((0..=WINDOW_MAX).map(|_| client.put(key, "v").into_future())).await.unwrap();
}
