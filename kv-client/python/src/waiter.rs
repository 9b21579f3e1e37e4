//! Calls, and the waiters that deliver their results to Python.

use std::{
    collections::HashMap,
    io::Write,
    os::{fd::IntoRawFd, unix::net::UnixStream},
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
};

use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use kv_client::ErrorKind;
use pyo3::prelude::*;
use tokio::task::AbortHandle;

use crate::{
    arguments::Time,
    errors::{Error, Result},
    log::Listener,
    poison::locked,
    results::Reply,
    runtime::{ProcessLocal, Runtime},
};

type CallResult = Result<Box<dyn Reply>>;

/// A pending client operation with validated arguments. It does nothing until Python starts it with `Waiter::start`.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Call {
    work: Mutex<Option<BoxFuture<'static, CallResult>>>,
    argument_bytes: usize,
}

impl Call {
    /// Creates a call whose arguments are too small to count towards the limit on in-flight bytes.
    pub(crate) fn new<T: Reply>(work: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        Self::with_bytes(0, work)
    }

    pub(crate) fn with_bytes<T: Reply>(bytes: usize, work: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        let work = work.map_ok(|result| Box::new(result) as Box<dyn Reply>).boxed();
        Self { work: Mutex::new(Some(work)), argument_bytes: bytes }
    }

    /// Creates a call that returns `None` to Python. PyO3 would convert `()` to an empty tuple.
    pub(crate) fn done(work: impl Future<Output = Result<()>> + Send + 'static) -> Self {
        Self::new(work.map_ok(|()| None::<bool>))
    }
}

/// Returns a call that completes after the given time. Event loops that have no timers of their own use it to schedule
/// a wakeup.
#[pyfunction]
pub(crate) fn sleep(time: Time) -> Call {
    Call::done(async move {
        tokio::time::sleep(time.0).await;
        Ok(())
    })
}

/// Turns the collection of the client's debug events on or off.
#[pyfunction]
pub(crate) fn enable_debug_log(is_enabled: bool) {
    crate::log::enable_debug(is_enabled);
}

/// Returns the warnings and debug events that the client logged since this function was last called.
#[pyfunction]
pub(crate) fn take_log() -> Vec<crate::log::Record> {
    Runtime::running().map_or_default(|runtime| runtime.log.take())
}

/// Runs calls and collects their results for Python. It owns a socket that becomes readable when results are available
/// or a warning is logged.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Waiter(ProcessLocal<Arc<Inbox>>);

struct Inbox {
    calls: Mutex<Calls>,
    /// The write end of the socket that wakes Python.
    wake_socket: UnixStream,
}

#[derive(Default)]
struct Calls {
    last_number: u64,
    running: HashMap<u64, AbortHandle>,
    finished: Vec<(u64, CallResult)>,
}

#[pymethods]
impl Waiter {
    /// Creates a `Waiter`, and returns it with the file descriptor of a socket that becomes readable when call results
    /// are available. The caller must close that file descriptor.
    #[staticmethod]
    fn open() -> Result<(Self, i32)> {
        let runtime = Runtime::current()?;
        let pair = UnixStream::pair().and_then(|(bell, reader)| bell.set_nonblocking(true).map(|()| (bell, reader)));
        let (bell, reader) = pair.map_err(|error| {
            Error::new(ErrorKind::Overloaded, format!("the client can't open a socket: {error}; check `ulimit -n`"))
        })?;

        let inbox = Arc::new(Inbox { calls: Mutex::default(), wake_socket: bell });
        runtime.log.listen(Arc::<Inbox>::downgrade(&inbox));
        Ok((Self(ProcessLocal::new(runtime, inbox)), reader.into_raw_fd()))
    }

    /// Returns whether this object was inherited from the parent process through a fork.
    #[getter]
    fn is_inherited(&self) -> bool {
        self.0.get().is_err()
    }

    /// Starts a call on the runtime and returns the number that identifies it.
    fn start(&self, call: &Call) -> Result<u64> {
        let inbox = self.0.get()?;
        let permit = self.0.runtime.admit(call.argument_bytes)?;
        let work = locked(&call.work).take().ok_or_else(|| Error::invalid("this call has already started"))?;

        let mut calls = locked(&inbox.calls);
        calls.last_number += 1;
        let number = calls.last_number;

        let inbox = Arc::clone(inbox);
        let task = self.0.runtime.handle.spawn(async move {
            let ended = AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|_| Err(Error::panicked()));
            drop(permit);
            inbox.add(number, ended);
        });
        calls.running.insert(number, task.abort_handle());
        Ok(number)
    }

    /// Cancels a running call, or drops its result if it already finished. This releases any lock that the call
    /// acquired and any messages that it claimed.
    fn cancel(&self, number: u64) {
        let Ok(inbox) = self.0.get() else { return };
        let mut calls = locked(&inbox.calls);
        match calls.running.remove(&number) {
            Some(task) => task.abort(),
            None => calls.finished.retain(|(ended, _)| *ended != number),
        }
    }

    /// Takes all finished calls. Each is returned as a tuple of its number, whether it succeeded, and its result or
    /// exception.
    ///
    /// Drain the socket before calling this, because a byte read afterwards may signal a newer result.
    fn take(&self, py: Python<'_>) -> Result<Vec<(u64, bool, Py<PyAny>)>> {
        let ended = std::mem::take(&mut locked(&self.0.get()?.calls).finished);
        let convert =
            |(number, ended): (u64, CallResult)| match ended.map_err(PyErr::from).and_then(|it| it.into_python(py)) {
                Ok(result) => (number, true, result),
                Err(error) => (number, false, error.into_value(py).into_any()),
            };
        Ok(ended.into_iter().map(convert).collect())
    }

    /// Cancels all running calls that were started through this object, and drops any results that were not collected.
    fn close(&self) {
        let Ok(inbox) = self.0.get() else { return };
        let mut calls = locked(&inbox.calls);
        calls.running.drain().for_each(|(_, task)| task.abort());
        calls.finished.clear();
    }
}

impl Inbox {
    fn add(&self, number: u64, ended: CallResult) {
        let mut calls = locked(&self.calls);
        let is_cancelled = calls.running.remove(&number).is_none();
        if is_cancelled {
            return;
        }
        let is_first = calls.finished.is_empty();
        calls.finished.push((number, ended));
        drop(calls);

        if is_first {
            self.send_wakeup();
        }
    }

    fn send_wakeup(&self) {
        // Errors can be ignored: a full socket is already readable, and nobody is waiting on a closed one.
        let _unneeded = (&self.wake_socket).write(&[1]);
    }
}

impl Listener for Inbox {
    fn wake(&self) {
        self.send_wakeup();
    }
}
