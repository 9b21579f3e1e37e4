//! Results returned to Python. They are passed as plain tuples, from which `kv_client` builds its own classes.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_client::topics;
use pyo3::{IntoPyObjectExt, prelude::*, types::PyBytes};

/// A call result that can be converted to a Python object on a Python thread.
pub(crate) trait Reply: Send + Sync + 'static {
    fn into_python(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

impl<T: for<'py> IntoPyObject<'py> + Send + Sync + 'static> Reply for T {
    fn into_python(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        (*self).into_py_any(py)
    }
}

/// Binary data that converts to a Python `bytes` object.
pub(crate) struct Data(pub(crate) Bytes);

impl<'py> IntoPyObject<'py> for Data {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(PyBytes::new(py, &self.0))
    }
}

/// A key's entry as passed to Python: value and revision.
pub(crate) type Entry = (Data, u64);

pub(crate) fn entry(entry: kv_client::Entry) -> Entry {
    (Data(entry.value), entry.revision.0)
}

/// An entry and its key as passed to Python: value, revision, key and remaining TTL in seconds.
pub(crate) type KeyEntry = (Data, u64, Data, Option<f64>);

pub(crate) fn key_entry(entry: kv_client::KeyEntry) -> KeyEntry {
    (Data(entry.value), entry.revision.0, Data(entry.key), entry.ttl.map(|ttl| ttl.as_secs_f64()))
}

/// A topic message as passed to Python: value, key, partition, offset, timestamp, and the reason it was dead-lettered,
/// if it was.
pub(crate) type Message = (Data, Option<Data>, u32, u64, Option<f64>, Option<String>);

pub(crate) fn message(message: topics::Message) -> Message {
    let time = message.time.map(timestamp);
    (Data(message.value), message.key.map(Data), message.partition, message.offset, time, message.reason)
}

/// The result of a publish as passed to Python: partition, offset, whether the message is delayed, and whether it is a
/// duplicate.
pub(crate) type Published = (u32, u64, bool, bool);

pub(crate) fn published(published: topics::Published) -> Published {
    (published.partition, published.offset, published.is_delayed, published.is_duplicate)
}

/// Converts a time to seconds since the Unix epoch.
pub(crate) fn timestamp(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
