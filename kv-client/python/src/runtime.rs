//! The background thread that runs a process's calls, and the rules that make forking safe.
//!
//! A forked child inherits its parent's memory and sockets, but not this thread. If the child reused its parent's
//! sessions, shards would mistake its writes for retries and drop them. Each process therefore starts its own runtime,
//! and every value that belongs to a runtime is wrapped in [`ProcessLocal`]. That type detects a fork by comparing
//! process ids, because servers such as uWSGI may fork without running fork hooks.

use std::{
    future::pending,
    process,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use kv_client::ErrorKind;
use nix::sys::signal::{SigSet, SigmaskHow};
use tokio::{
    runtime::{Builder, Handle},
    sync::watch,
};

use crate::{
    arguments::ARGUMENT_BYTES_MAX,
    errors::{Error, Result},
    log::Log,
    poison::locked,
};

// Cargo ignores the flags in pyproject.toml if Rust flags are set elsewhere. kv-client/Cargo.toml explains why a wheel
// needs this flag.
#[allow(unexpected_cfgs, reason = "only the build of a wheel sets it")]
const _: () = assert!(
    option_env!("KV_BUILDS_WHEEL").is_none() || cfg!(kv_without_signals),
    "your Rust flags replace those of this package; add `--cfg kv_without_signals` to RUSTFLAGS, or wherever you set them"
);

/// Maximum number of in-flight calls per process. Additional calls raise `Overloaded`.
const CALLS_MAX: usize = 65_536;

/// The most recently started runtime, which belongs to this process or to one that it was forked from. The mutex is
/// only locked while the GIL is held, so a forked child never inherits it in a locked state.
static LATEST: Mutex<Option<&'static Runtime>> = Mutex::new(None);

/// The reason a background task is being stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The task is no longer needed by the Python object or caller that owns it.
    Owner,
    ClientClosed,
    /// An exception terminated the client's `with` block or the program.
    ProgramFailed,
    /// The program is exiting with an unknown status, because Python doesn't report the status to exit handlers.
    ProgramEnded,
}

/// The Tokio runtime that runs a process's calls, along with other per-process state. It is never shut down.
pub(crate) struct Runtime {
    process_id: u32,
    pub(crate) handle: Handle,
    pub(crate) log: &'static Log,
    calls: AtomicUsize,
    argument_bytes: AtomicUsize,
    /// The close signal of each connection, used to close all connections when the program exits.
    pub(crate) connections: Mutex<Vec<Arc<watch::Sender<Option<StopReason>>>>>,
}

impl Runtime {
    /// Returns the runtime of the current process, or `None` if it has not been started.
    pub(crate) fn running() -> Option<&'static Self> {
        locked(&LATEST).filter(|runtime| runtime.is_in_current_process())
    }

    /// Returns the runtime of the current process, starting it on first use.
    pub(crate) fn current() -> Result<&'static Self> {
        if let Some(runtime) = Self::running() {
            return Ok(runtime);
        }

        let log = Log::start();
        let handle = start_thread(log).map_err(|error| {
            Error::new(ErrorKind::Overloaded, format!("the client's thread can't start: {error}; check `ulimit -a`"))
        })?;
        let runtime = Box::leak(Box::new(Self {
            process_id: process::id(),
            handle,
            log,
            calls: AtomicUsize::new(0),
            argument_bytes: AtomicUsize::new(0),
            connections: Mutex::default(),
        }));
        Ok(locked(&LATEST).insert(runtime))
    }

    fn is_in_current_process(&self) -> bool {
        self.process_id == process::id()
    }

    /// Admits a call whose arguments take `bytes` bytes. The call counts as in flight until the returned permit is
    /// dropped. Fails with `Overloaded` if the process already has too many calls or bytes in flight.
    pub(crate) fn admit(&'static self, bytes: usize) -> Result<Permit> {
        let earlier_calls = self.calls.fetch_add(1, Ordering::Relaxed);
        let earlier_bytes = self.argument_bytes.fetch_add(bytes, Ordering::Relaxed);
        let permit = Permit { runtime: self, bytes };

        if earlier_calls >= CALLS_MAX || earlier_bytes + bytes > ARGUMENT_BYTES_MAX {
            let message = format!("this process has {CALLS_MAX} calls or 256 MiB in flight; wait for some to finish");
            return Err(Error::new(ErrorKind::Overloaded, message));
        }
        Ok(permit)
    }
}

/// Starts the Tokio runtime on a background thread. The runtime is single-threaded, because the Rust client only paces
/// its writes to form larger batches on a single-threaded runtime.
fn start_thread(log: &'static Log) -> std::io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();

    // The new thread inherits this mask. A signal delivered to that thread would not interrupt a blocking call in
    // Python.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let spawned = thread::Builder::new().name("kv-client".to_owned()).spawn(move || {
        log.attach();
        runtime.block_on(pending::<()>());
    });
    mask.thread_set_mask()?;

    spawned.map(|_| handle)
}

pub(crate) struct Permit {
    runtime: &'static Runtime,
    bytes: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.runtime.calls.fetch_sub(1, Ordering::Relaxed);
        self.runtime.argument_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A value that may only be used or dropped in the process that started its runtime. In a forked child, access fails
/// and the value is leaked.
pub(crate) struct ProcessLocal<T> {
    pub(crate) runtime: &'static Runtime,
    /// The wrapped value. This is only `None` while the wrapper is being dropped.
    value: Option<T>,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(runtime: &'static Runtime, value: T) -> Self {
        Self { runtime, value: Some(value) }
    }

    pub(crate) fn get(&self) -> Result<&T> {
        let value = self.value.as_ref().filter(|_| self.runtime.is_in_current_process());
        value.ok_or_else(|| {
            Error::invalid("this object belongs to the parent of a fork; make a new one in this process")
        })
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.runtime.is_in_current_process() {
            let _entered = self.runtime.handle.enter();
            self.value = None;
        } else {
            // Dropping the value could block on a mutex held by the runtime thread, which doesn't exist in this
            // process, or wake the parent's runtime.
            std::mem::forget(self.value.take());
        }
    }
}
