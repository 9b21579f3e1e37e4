//! The allocations of a call among many. Only the client's thread is counted, and the fake node has its own.

use std::sync::mpsc;

use kv_client::{Bytes, Call, Client};
use tokio::runtime::Builder;

use super::{PATIENCE, park, patient};
use crate::fake::Cluster;

const CALLS: usize = 256;

/// A call allocates its key, its future, and the state that it shares with the link. The rest is its share of a message.
const ALLOCATIONS_MAX: f64 = 3.5;
/// The allocator of glibc is quick only up to this size.
const FUTURE_BYTES_MAX: usize = 1_024;

fn assert_cheap<T: 'static>(call: fn(&Client) -> Call<kv_client::Result<T>>) {
    let cluster = Cluster::start(1);
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();

    // A paused clock stands still while a blocking task runs. So no call is retried, however late the node answers.
    let (_running, ended) = mpsc::channel::<()>();
    runtime.spawn_blocking(move || ended.recv_timeout(PATIENCE));
    let client = runtime.block_on(patient(&cluster.url()).connect()).unwrap();

    // All calls begin before the link's task runs, so they share one message.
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
