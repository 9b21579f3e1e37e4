//! Streams for scans, watches and similar operations. A background task reads ahead into a buffer, from which Python
//! takes the items.
//!
//! Invariant: a call only waits for the buffer and never carries an item, so cancelling a call loses nothing.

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

/// Maximum number of buffered items. Once the buffer reaches this limit or `BYTES_MAX`, the read-ahead task pauses
/// until Python has emptied it.
const ITEMS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;

/// A position from which a stream can be resumed: a watch token or a subscriber position.
pub(crate) type ResumePosition = Box<dyn Display + Send + Sync>;

pub(crate) struct Item {
    value: Box<dyn Reply>,
    bytes: usize,
    /// The position from which to resume the stream after this item.
    resume_position: Option<ResumePosition>,
}

impl Item {
    /// Creates a stream item that accounts for `bytes` in the buffer. `value` must not convert to Python's `None`,
    /// which means that no item is available.
    pub(crate) fn new(bytes: usize, value: impl Reply) -> Self {
        Self { value: Box::new(value), bytes, resume_position: None }
    }

    pub(crate) fn with_resume_position(self, place: impl Display + Send + Sync + 'static) -> Self {
        Self { resume_position: Some(Box::new(place)), ..self }
    }
}

#[derive(Default)]
struct Buffer {
    items: VecDeque<Result<Item>>,
    bytes: usize,
    is_full: bool,
    /// How the stream ended, reported after all buffered items. An error is raised by every subsequent read, so that it
    /// can't be mistaken for a normal end of stream.
    end: Option<Result<()>>,
    /// The resume position after the last item that Python took.
    resume_position: Option<ResumePosition>,
}

#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Stream(ProcessLocal<StreamState>);

struct StreamState {
    buffer: watch::Sender<Buffer>,
    lifeline: Lifeline,
}

impl Stream {
    /// Spawns a task that reads ahead from `source`. If the source continues after an error, so does the stream.
    pub(crate) fn start(
        connection: &Connection,
        place: Option<ResumePosition>,
        source: impl futures_util::Stream<Item = kv_client::Result<Item>> + Send + 'static,
    ) -> Self {
        let buffer = watch::Sender::new(Buffer { resume_position: place, ..Buffer::default() });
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

    /// Like `start`, but ends the stream at the first error. Use this for sources that would skip an item if polled
    /// again after an error.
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

/// Reads items from `source` into the buffer, pausing while the buffer is full. It only pauses between items, because
/// an in-flight read that is not polled would miss its deadline.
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
    /// Takes the next item from the buffer without blocking. Returns `None` if no item is available.
    fn pop(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let mut popped = None;
        self.0.get()?.buffer.send_if_modified(|buffer| {
            popped = match buffer.items.pop_front() {
                Some(item) => Some(item.map(|item| {
                    buffer.bytes -= item.bytes;
                    buffer.resume_position = item.resume_position;
                    item.value
                })),
                None => buffer.end.clone().and_then(Result::err).map(Err),
            };

            // Wake the read-ahead task only when a full buffer has been emptied.
            buffer.items.is_empty() && std::mem::take(&mut buffer.is_full)
        });
        popped.transpose()?.map(|value| value.into_python(py)).transpose()
    }

    /// Returns whether the stream ended normally and all of its items were taken.
    #[getter]
    fn is_ended(&self) -> Result<bool> {
        let buffer = self.0.get()?.buffer.borrow();
        Ok(buffer.items.is_empty() && matches!(buffer.end, Some(Ok(()))))
    }

    /// Returns the watch token or subscriber position from which to resume after the items taken so far.
    #[getter]
    fn place(&self) -> Result<String> {
        Ok(self.0.get()?.buffer.borrow().resume_position.as_ref().map_or_default(ToString::to_string))
    }

    /// Returns a call that waits until an item is available or the stream ends.
    fn wait(&self, time: Option<Time>) -> Result<Call> {
        let mut changes = self.0.get()?.buffer.subscribe();
        Ok(Call::done(async move {
            let news = changes.wait_for(|buffer| !buffer.items.is_empty() || buffer.end.is_some()).map(drop);
            with_timeout(time, news)
                .await
                .ok_or_else(|| Error::new(ErrorKind::Timeout, "nothing arrived in time; you can keep reading"))
        }))
    }

    /// Closes the stream and drops any buffered items.
    ///
    /// Set `is_endless` for a stream that never ends on its own, such as a watch. Later reads then report a normal end
    /// of stream. For other streams, later reads fail unless all items had already been read.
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

/// Awaits a future with an optional timeout. Returns `None` if the timeout elapses first.
pub(crate) async fn with_timeout<T>(time: Option<Time>, future: impl Future<Output = T>) -> Option<T> {
    match time {
        Some(time) => timeout(time.0, future).await.ok(),
        None => Some(future.await),
    }
}
