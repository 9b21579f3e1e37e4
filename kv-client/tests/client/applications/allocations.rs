//! The allocations of a call among many. Only the client's thread is counted, and the fake node has its own.

use futures_util::future::join_all;
use kv_client::{Bytes, Call, Client};
use tokio::runtime::Builder;

use super::patient;
use crate::fake::Cluster;

const CALLERS: u64 = 256;
const ROUNDS: u64 = 4;

/// A call allocates its key, its future, and the state that it shares with the link. The rest is its share of a message.
const ALLOCATIONS_MAX: f64 = 3.5;
/// The allocator of glibc is quick only up to this size.
const FUTURE_BYTES_MAX: usize = 1_024;

fn assert_cheap<T: 'static>(call: fn(&Client) -> Call<kv_client::Result<T>>) {
    let cluster = Cluster::start(1);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let client = runtime.block_on(patient(&cluster.url()).connect()).unwrap();
    let run = || {
        let callers = (0..CALLERS).map(|_| client.clone()).map(|client| {
            runtime.spawn(async move {
                for _ in 0..ROUNDS {
                    call(&client).await.unwrap();
                }
            })
        });
        let callers = join_all(callers);
        let counted = allocation_counter::measure(|| runtime.block_on(callers).into_iter().for_each(Result::unwrap));
        counted.count_total as f64 / (CALLERS * ROUNDS) as f64
    };

    // The first run connects, and on a busy machine any run may have retries.
    let excesses: Vec<_> = (0..10).map(|_| run()).take_while(|count| *count > ALLOCATIONS_MAX).collect();
    assert!(excesses.len() < 10, "allocations for each call: {excesses:?}");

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
