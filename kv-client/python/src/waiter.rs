//! Calls, and the waiters through which their results reach Python.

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

/// An operation with checked arguments. Nothing happens until a waiter starts it.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Call {
    work: Mutex<Option<BoxFuture<'static, CallResult>>>,
    argument_bytes: usize,
}

impl Call {
    /// A call whose arguments are too small to count.
    pub(crate) fn new<T: Reply>(work: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        Self::with_bytes(0, work)
    }

    pub(crate) fn with_bytes<T: Reply>(bytes: usize, work: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        let work = work.map_ok(|result| Box::new(result) as Box<dyn Reply>).boxed();
        Self { work: Mutex::new(Some(work)), argument_bytes: bytes }
    }

    /// A call without a result. PyO3 would turn `()` into an empty tuple.
    pub(crate) fn done(work: impl Future<Output = Result<()>> + Send + 'static) -> Self {
        Self::new(work.map_ok(|()| None::<bool>))
    }
}

/// A call that only takes this time. It wakes a waiter whose event loop has no timers of its own.
#[pyfunction]
pub(crate) fn sleep(time: Time) -> Call {
    Call::done(async move {
        tokio::time::sleep(time.0).await;
        Ok(())
    })
}

/// The client's warnings since the last call of this function.
#[pyfunction]
pub(crate) fn take_warnings() -> Vec<String> {
    Runtime::running().map(|runtime| runtime.log.take()).unwrap_or_default()
}

/// Runs calls, and collects their results. Its socket is readable while it has some, and after a warning.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Waiter(ProcessLocal<Arc<Inbox>>);

struct Inbox {
    calls: Mutex<Calls>,
    /// The writing end of the socket.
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
    /// A waiter, and the reading end of its socket, which the caller must close.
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

    /// Whether it belongs to the parent of a fork.
    #[getter]
    fn is_inherited(&self) -> bool {
        self.0.get().is_err()
    }

    /// Starts a call, and returns its number.
    fn start(&self, call: &Call) -> Result<u64> {
        let inbox = self.0.get()?;
        let permit = self.0.runtime.admit(call.argument_bytes)?;
        let work = locked(&call.work).take().ok_or_else(|| Error::invalid("this call has started already"))?;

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

    /// Ends a call, or drops its result. That releases a lock which it has won, and messages which it has claimed.
    fn cancel(&self, number: u64) {
        let Ok(inbox) = self.0.get() else { return };
        let mut calls = locked(&inbox.calls);
        match calls.running.remove(&number) {
            Some(task) => task.abort(),
            None => calls.finished.retain(|(ended, _)| *ended != number),
        }
    }

    /// The calls that have ended, each as its number, whether it has succeeded, and its result or exception.
    /// Read the socket before this call: a byte that is read later may stand for a newer result.
    fn take(&self, py: Python<'_>) -> Result<Vec<(u64, bool, Py<PyAny>)>> {
        let ended = std::mem::take(&mut locked(&self.0.get()?.calls).finished);
        let convert =
            |(number, ended): (u64, CallResult)| match ended.map_err(PyErr::from).and_then(|it| it.into_python(py)) {
                Ok(result) => (number, true, result),
                Err(error) => (number, false, error.into_value(py).into_any()),
            };
        Ok(ended.into_iter().map(convert).collect())
    }

    /// Cancels all its calls.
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
        // A full socket is readable already, and a closed one has nobody who waits.
        let _unneeded = (&self.wake_socket).write(&[1]);
    }
}

impl Listener for Inbox {
    fn wake(&self) {
        self.send_wakeup();
    }
}
