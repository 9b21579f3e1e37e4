//! Scans, watches and the like: a task reads ahead into a buffer, and Python takes the items from there.
//!
//! Invariant: a call only waits for the buffer, and carries no item. So a call that is cancelled loses nothing.

use std::{collections::VecDeque, fmt::Display, panic::AssertUnwindSafe, pin::pin};

use futures_util::{FutureExt, StreamExt, future::ready};
use kv_client::ErrorKind;
use pyo3::prelude::*;
use tokio::{sync::watch, time::timeout};

use crate::{
    arguments::Time,
    connection::{Connection, Lifeline},
    errors::{Error, Result},
    results::Reply,
    runtime::{ProcessLocal, StopReason},
    waiter::Call,
};

/// With so many items or bytes in the buffer, the task pauses until Python has taken them all.
const ITEMS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;

/// The token of a watch, or the position of a subscriber.
pub(crate) type ResumePosition = Box<dyn Display + Send + Sync>;

pub(crate) struct Item {
    value: Box<dyn Reply>,
    bytes: usize,
    /// The place behind this item.
    place: Option<ResumePosition>,
}

impl Item {
    /// The value must not become `None` in Python.
    pub(crate) fn new(bytes: usize, value: impl Reply) -> Self {
        Self { value: Box::new(value), bytes, place: None }
    }

    pub(crate) fn with_resume_position(self, place: impl Display + Send + Sync + 'static) -> Self {
        Self { place: Some(Box::new(place)), ..self }
    }
}

#[derive(Default)]
struct Buffer {
    items: VecDeque<Result<Item>>,
    bytes: usize,
    is_full: bool,
    /// Follows the items. An error here is raised by each further read, so that nobody takes it for the end.
    end: Option<Result<()>>,
    /// The place behind the last item that Python has taken.
    place: Option<ResumePosition>,
}

#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Stream(ProcessLocal<StreamState>);

struct StreamState {
    buffer: watch::Sender<Buffer>,
    lifeline: Lifeline,
}

impl Stream {
    /// Starts to read a source. If that goes on after an error, so does the stream.
    pub(crate) fn start(
        connection: &Connection,
        place: Option<ResumePosition>,
        source: impl futures_util::Stream<Item = kv_client::Result<Item>> + Send + 'static,
    ) -> Self {
        let buffer = watch::Sender::new(Buffer { place, ..Buffer::default() });
        let reading = StreamState { buffer: buffer.clone(), lifeline: connection.lifeline() };

        let mut stop = reading.lifeline.stop();
        connection.spawn(async move {
            let end = tokio::select! {
                biased;
                cause = stop.wait() => if cause == StopReason::Owner { Ok(()) } else { Err(Error::closed()) },
                end = AssertUnwindSafe(read_ahead(source, &buffer)).catch_unwind() => {
                    end.unwrap_or_else(|_| Err(Error::panicked()))
                }
            };
            buffer.send_modify(|buffer| _ = buffer.end.get_or_insert(end));
        });
        Self(connection.own(reading))
    }

    /// The same for a source that would skip an item if it were read on after an error.
    pub(crate) fn until_error(
        connection: &Connection,
        source: impl futures_util::Stream<Item = kv_client::Result<Item>> + Send + 'static,
    ) -> Self {
        let source = source.scan(false, |has_failed, item| {
            let is_over = std::mem::replace(has_failed, item.is_err());
            ready((!is_over).then_some(item))
        });
        Self::start(connection, None, source)
    }
}

/// It pauses only between two items. A read that began and was not polled would miss its deadline.
async fn read_ahead(
    source: impl futures_util::Stream<Item = kv_client::Result<Item>>,
    buffer: &watch::Sender<Buffer>,
) -> Result<()> {
    let mut source = pin!(source);
    let mut changes = buffer.subscribe();
    let mut last_result = Ok(());

    while let Some(item) = source.next().await {
        let item = item.map_err(Error::from);
        last_result = item.as_ref().map(drop).map_err(Error::clone);

        buffer.send_modify(|buffer| {
            if buffer.end.is_none() {
                buffer.bytes += item.as_ref().map_or(0, |item| item.bytes);
                buffer.is_full = item.is_err() || buffer.items.len() + 1 >= ITEMS_MAX || buffer.bytes >= BYTES_MAX;
                buffer.items.push_back(item);
            }
        });
        drop(changes.wait_for(|buffer| !buffer.is_full).await);
    }
    last_result
}

#[pymethods]
impl Stream {
    /// The next item; `None` if there is none now.
    fn pop(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let mut popped = None;
        self.0.get()?.buffer.send_if_modified(|buffer| {
            popped = match buffer.items.pop_front() {
                Some(item) => Some(item.map(|item| {
                    buffer.bytes -= item.bytes;
                    buffer.place = item.place;
                    item.value
                })),
                None => buffer.end.clone().and_then(Result::err).map(Err),
            };

            // Only then is the task woken.
            buffer.items.is_empty() && std::mem::take(&mut buffer.is_full)
        });
        popped.transpose()?.map(|value| value.into_python(py)).transpose()
    }

    /// Whether no further item will come.
    #[getter]
    fn is_ended(&self) -> Result<bool> {
        let buffer = self.0.get()?.buffer.borrow();
        Ok(buffer.items.is_empty() && matches!(buffer.end, Some(Ok(()))))
    }

    /// The token or position behind the items that were taken.
    #[getter]
    fn place(&self) -> Result<String> {
        Ok(self.0.get()?.buffer.borrow().place.as_ref().map(ToString::to_string).unwrap_or_default())
    }

    /// Waits until there is an item, or the stream has ended.
    fn wait(&self, time: Option<Time>) -> Result<Call> {
        let mut changes = self.0.get()?.buffer.subscribe();
        Ok(Call::done(async move {
            let news = changes.wait_for(|buffer| !buffer.items.is_empty() || buffer.end.is_some()).map(drop);
            with_timeout(time, news)
                .await
                .ok_or_else(|| Error::new(ErrorKind::Timeout, "nothing has come in time; read on"))
        }))
    }

    /// Ends the stream, and drops the items that were not taken. Only for an endless stream is that a regular end.
    fn close(&self, is_endless: bool) {
        let Ok(reading) = self.0.get() else { return };
        reading.buffer.send_modify(|buffer| {
            if is_endless {
                buffer.end = Some(Ok(()));
            } else if buffer.end.is_none() || !buffer.items.is_empty() {
                let message = "the stream was closed before its end; read it inside its `with` block, or open it again";
                buffer.end = Some(Err(Error::invalid(message)));
            }
            buffer.items.clear();
        });
        reading.lifeline.cancel();
    }
}

/// The result of a future; `None` if the time passes first.
pub(crate) async fn with_timeout<T>(time: Option<Time>, future: impl Future<Output = T>) -> Option<T> {
    match time {
        Some(time) => timeout(time.0, future).await.ok(),
        None => Some(future.await),
    }
}
