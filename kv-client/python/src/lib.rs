//! The native part of the Python package: the module `kv_client._native`. Applications use the classes in `kv_client/`.
//!
//! Retries, sessions and routing stay in kv-client. This crate only carries calls to it and results back:
//!
//! 1. A function checks its arguments, copies them into Rust values, and returns a [`Call`](waiter::Call).
//! 2. A [`Waiter`](waiter::Waiter) starts the call as a task on the process's [runtime].
//! 3. The task adds its result to the waiter's list, and writes a byte to the waiter's socket.
//! 4. Python, which has waited on that socket, takes the list.
//!
//! Invariant: the runtime's thread never touches Python, and holds no Python object. And no function here waits, or runs
//! Python code of this package. Both would crash a process whose interpreter ends meanwhile.

// Each module imports only those before it.
mod errors;
mod poison;

mod arguments;
mod log;

mod results;

mod runtime;

mod waiter;

mod connection;

mod stream;

mod client;
mod deliveries;

mod blobs;
mod consumers;
mod keys;
mod locks;
mod ranges;
mod testing;
mod topics;

mod snapshots;
mod transactions;
mod worker;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::{
        blobs::{Upload, collect_garbage, delete_blob, get_blob, head_blob, list_blobs},
        client::Client,
        connection::release_all,
        consumers::{Consumer, add_group, consume, dead, fail, remove_group, rewind, settle, skip, tend_dead},
        deliveries::{Custody, Delivery},
        keys::{delete, delete_many, get, get_many, increment, put, put_many, renew, ttl, wait_durable},
        locks::{Guard, lock, observe},
        ranges::{WatchedMap, count, delete_prefix, scan, watch, watched_map},
        snapshots::{Snapshot, snapshot},
        stream::Stream,
        testing::MemoryKv,
        topics::{
            configure_topic, create_topic, delayed, delete_topic, describe_topic, history, publish, purge_topic,
            subscribe, topics,
        },
        transactions::{Interactive, Step, transact},
        waiter::{Call, Waiter, sleep, take_warnings},
        worker::{Attempt, Worker, work},
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
