//! Results on their way to Python. They arrive as plain tuples, from which `kv_client` makes its classes.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_client::topics;
use pyo3::{IntoPyObjectExt, prelude::*, types::PyBytes};

/// A result that a thread of Python can convert.
pub(crate) trait Reply: Send + Sync + 'static {
    fn into_python(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

impl<T: for<'py> IntoPyObject<'py> + Send + Sync + 'static> Reply for T {
    fn into_python(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        (*self).into_py_any(py)
    }
}

/// Becomes `bytes`.
pub(crate) struct Data(pub(crate) Bytes);

impl<'py> IntoPyObject<'py> for Data {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(PyBytes::new(py, &self.0))
    }
}

/// Value and revision.
pub(crate) type Entry = (Data, u64);

pub(crate) fn entry(entry: kv_client::Entry) -> Entry {
    (Data(entry.value), entry.revision.0)
}

/// Value, revision, key, and the seconds that are left.
pub(crate) type KeyEntry = (Data, u64, Data, Option<f64>);

pub(crate) fn key_entry(entry: kv_client::KeyEntry) -> KeyEntry {
    (Data(entry.value), entry.revision.0, Data(entry.key), entry.ttl.map(|ttl| ttl.as_secs_f64()))
}

/// Value, key, partition, offset, time, and the reason of its death.
pub(crate) type Message = (Data, Option<Data>, u32, u64, Option<f64>, Option<String>);

pub(crate) fn message(message: topics::Message) -> Message {
    let time = message.time.map(timestamp);
    (Data(message.value), message.key.map(Data), message.partition, message.offset, time, message.reason)
}

/// Partition, offset, whether it is delayed, and whether it is a duplicate.
pub(crate) type Published = (u32, u64, bool, bool);

pub(crate) fn published(published: topics::Published) -> Published {
    (published.partition, published.offset, published.is_delayed, published.is_duplicate)
}

/// The seconds since 1970.
pub(crate) fn timestamp(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
