//! The native part of the Python package: the `kv_client._native` module. Applications use the classes in `kv_client/`
//! instead.
//!
//! Retries, sessions and routing are handled by kv-client. This crate only forwards calls to it and returns the
//! results:
//!
//! 1. A function validates its arguments, copies them into Rust values, and returns a [`Call`](waiter::Call).
//! 2. A [`Waiter`](waiter::Waiter) spawns the call as a task on the process's [runtime].
//! 3. The task appends its result to the waiter's list and writes a byte to the waiter's socket.
//! 4. Python, which is waiting on that socket, takes the results from the list.
//!
//! Invariant: the runtime thread never calls into Python or holds a Python object, and no function here blocks or runs
//! this package's Python code. Breaking either rule would crash a process whose interpreter shuts down at the same
//! time.

// Modules are listed in dependency order: each imports only those above it.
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
mod locks;

mod blobs;
mod consumers;
mod keys;
mod ranges;
mod registrations;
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
        registrations::{Registration, register},
        snapshots::{Snapshot, snapshot},
        stream::Stream,
        testing::MemoryKv,
        topics::{
            configure_topic, create_topic, delayed, delete_topic, describe_topic, history, publish, purge_topic,
            subscribe, topics,
        },
        transactions::{Interactive, Step, transact},
        waiter::{Call, Waiter, enable_debug_log, sleep, take_log},
        worker::{Attempt, Worker, work},
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
