//! The thread that runs the calls of a process, and the rule that keeps a fork safe.
//!
//! The child of a fork has its parent's memory and sockets, but not this thread. If it used its parent's sessions, a
//! shard would take its writes for repetitions and drop them. So each process starts its own runtime, and every value that
//! belongs to a runtime is [`ProcessLocal`]. That compares process ids, since a server such as uWSGI may fork without hooks.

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

// Cargo drops the flags of pyproject.toml if it finds others. kv-client/Cargo.toml says why a wheel needs this one.
#[allow(unexpected_cfgs, reason = "only the build of a wheel sets it")]
const _: () = assert!(
    option_env!("KV_BUILDS_WHEEL").is_none() || cfg!(kv_without_signals),
    "your Rust flags replace those of this package; add `--cfg kv_without_signals` to RUSTFLAGS, or wherever you set them"
);

/// Most calls that a process has under way. A further one raises `Overloaded`.
const CALLS_MAX: usize = 65_536;

/// The runtime of this process, or of an ancestor. Only threads that hold the GIL lock it, so no fork finds it locked.
static LATEST: Mutex<Option<&'static Runtime>> = Mutex::new(None);

/// The reason for which a background task ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// Its Python object, or its caller, needs it no more.
    Owner,
    ClientClosed,
    /// An exception has ended the client's `with` block, or the program.
    ProgramFailed,
    /// The program ends, and Python does not tell with which status.
    ProgramEnded,
}

/// It lasts as long as its process.
pub(crate) struct Runtime {
    process_id: u32,
    pub(crate) handle: Handle,
    pub(crate) log: &'static Log,
    calls: AtomicUsize,
    argument_bytes: AtomicUsize,
    /// The signals by which an exit closes each connection.
    pub(crate) connections: Mutex<Vec<Arc<watch::Sender<Option<StopReason>>>>>,
}

impl Runtime {
    /// The runtime of this process, if it has one yet.
    pub(crate) fn running() -> Option<&'static Self> {
        locked(&LATEST).filter(|runtime| runtime.is_in_current_process())
    }

    /// The runtime of this process. The first call starts it.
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

    /// Counts a call as under way, until the permit is dropped.
    pub(crate) fn admit(&'static self, bytes: usize) -> Result<Permit> {
        let earlier_calls = self.calls.fetch_add(1, Ordering::Relaxed);
        let earlier_bytes = self.argument_bytes.fetch_add(bytes, Ordering::Relaxed);
        let permit = Permit { runtime: self, bytes };

        if earlier_calls >= CALLS_MAX || earlier_bytes + bytes > ARGUMENT_BYTES_MAX {
            let message =
                format!("this process has {CALLS_MAX} calls or 256 MiB under way; wait until some have ended");
            return Err(Error::new(ErrorKind::Overloaded, message));
        }
        Ok(permit)
    }
}

/// Only a runtime with one thread paces writers, which fills their messages.
fn start_thread(log: &'static Log) -> std::io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();

    // The thread inherits this mask. A signal that it took would interrupt no wait of Python.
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

/// A value that only the process of its runtime may use or drop.
pub(crate) struct ProcessLocal<T> {
    pub(crate) runtime: &'static Runtime,
    /// `None` only during the drop.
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
            // A drop could wait for a mutex that the missing thread holds, or wake the parent's runtime.
            std::mem::forget(self.value.take());
        }
    }
}
