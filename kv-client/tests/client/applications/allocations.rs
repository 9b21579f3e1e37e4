//! Tests the number of allocations per call when many calls are in flight. Only the client's thread is counted; the
//! fake node runs on its own thread.

use std::sync::mpsc;

use kv_client::{Bytes, Call, Client};
use tokio::runtime::Builder;

use super::{TIMEOUT, builder_with_long_deadline, park};
use crate::fake::Cluster;

const CALLS: usize = 256;

/// Maximum average number of allocations per call. Each call makes three: its key, its future, and the state that it
/// shares with the connection's background task. The extra 0.5 covers the allocations for the batch message, which are
/// amortized over many calls.
const ALLOCATIONS_MAX: f64 = 3.5;
/// Maximum size in bytes of a call's future. glibc's allocator is slower for larger allocations.
const FUTURE_BYTES_MAX: usize = 1_024;

fn assert_cheap<T: 'static>(call: fn(&Client) -> Call<kv_client::Result<T>>) {
    let cluster = Cluster::start(1);
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();

    // A paused clock doesn't advance while a blocking task runs, so no call is retried, however late the node responds.
    let (_running, ended) = mpsc::channel::<()>();
    runtime.spawn_blocking(move || ended.recv_timeout(TIMEOUT));
    let client = runtime.block_on(builder_with_long_deadline(&cluster.url()).connect()).unwrap();

    // All calls start before the link's task runs, so they are batched into one message.
    let round = async || {
        let calls: Vec<_> = (0..CALLS).map(|_| park(call(&client))).collect();
        for call in calls {
            call.await.unwrap();
        }
    };

    // The first round opens the stream and the session.
    runtime.block_on(round());
    cluster.store.lock().messages.clear();
    let counted = allocation_counter::measure(|| runtime.block_on(round()));
    assert_eq!(cluster.store.lock().messages, [CALLS]);

    let allocations = counted.count_total as f64 / CALLS as f64;
    assert!(allocations <= ALLOCATIONS_MAX, "allocations for each call: {allocations}");

    let future_bytes = size_of_val(&*call(&client));
    assert!(future_bytes <= FUTURE_BYTES_MAX, "{future_bytes}");
}

#[test]
fn a_get_allocates_three_times() {
    assert_cheap(|client| client.get("key").into_future());
}

#[test]
fn a_put_allocates_three_times() {
    assert_cheap(|client| client.put("key", Bytes::from_static(b"value")).into_future());
}
