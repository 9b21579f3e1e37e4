//! Argument types. Each type validates a Python object and copies it into a Rust value.
//!
//! An argument of the wrong type raises `TypeError`, and an invalid value raises `Invalid`. Sizes are checked before
//! anything is copied.

use std::time::Duration;

use bytes::Bytes;
use kv_client::{KEY_BYTES_MAX, Revision, VALUE_BYTES_MAX};
use pyo3::{
    exceptions::PyTypeError,
    prelude::*,
    types::{PyBool, PyByteArray, PyBytes, PyDelta, PyList, PyMemoryView, PyString},
};

use crate::errors::Error;

/// Maximum total size of the arguments of all in-flight calls in a process, in bytes. This also limits a single call.
pub(crate) const ARGUMENT_BYTES_MAX: usize = 256 << 20;
/// Fixed overhead that each list item adds to the size of a call's arguments, in bytes.
const ITEM_BYTES: usize = 64;
/// Maximum duration accepted as an argument. The Rust client already rejects durations above 100 years if they are to
/// be stored. This limit keeps the remaining ones, such as timeouts, from overflowing a clock.
const TIME_MAX: Duration = Duration::from_hours(200 * 365 * 24);

/// Implements `FromPyObject` for an argument type, given a function that converts the Python object.
macro_rules! argument {
    ($name:ident, $convert:expr) => {
        impl FromPyObject<'_, '_> for $name {
            type Error = PyErr;

            fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
                let convert: fn(&Bound<'_, PyAny>) -> PyResult<_> = $convert;
                convert(&object).map(Self)
            }
        }
    };
}

/// An argument that is a key, a key prefix or a range bound.
pub(crate) struct Key(pub(crate) Bytes);
argument!(Key, |object| bytes_of(object, "a key", KEY_BYTES_MAX));

/// An argument that is a value, a message payload or a blob chunk.
pub(crate) struct Value(pub(crate) Bytes);
argument!(Value, |object| bytes_of(object, "a value", VALUE_BYTES_MAX));

/// A string argument, such as a name or a token.
pub(crate) struct Text(pub(crate) String);
argument!(Text, |object| {
    let text = object.cast::<PyString>().map_err(|_| wrong_type(object, "a name or text must be a str"))?;
    let text = utf8_of(text)?;
    check_size("a text", text.len(), VALUE_BYTES_MAX)?;
    Ok(text.to_owned())
});

/// A duration argument, passed as a number of seconds or a `timedelta`.
#[derive(Clone, Copy)]
pub(crate) struct Time(pub(crate) Duration);
argument!(Time, duration_of);

/// A non-negative integer argument, such as a count, a size or a revision.
#[derive(Clone, Copy)]
pub(crate) struct Unsigned(pub(crate) u64);
argument!(Unsigned, |object| number_of(object, object.extract(), "from 0 to 2**64 - 1"));

/// A signed integer argument: the amount to add to a counter, or one of its bounds.
#[derive(Clone, Copy)]
pub(crate) struct Signed(pub(crate) i64);
argument!(Signed, |object| number_of(object, object.extract(), "from -2**63 to 2**63 - 1"));

/// A read consistency argument: `"linearizable"`, `"stale"`, or a duration that gives the maximum staleness of a
/// bounded read.
#[derive(Clone, Copy)]
pub(crate) struct Consistency(pub(crate) kv_client::Consistency);
argument!(Consistency, |object| {
    let Ok(word) = object.cast::<PyString>() else { return duration_of(object).map(kv_client::Consistency::Bounded) };
    match utf8_of(word)? {
        "linearizable" => Ok(kv_client::Consistency::Linearizable),
        "stale" => Ok(kv_client::Consistency::Stale),
        _ => Err(Error::invalid("consistency must be 'linearizable', 'stale', or a maximum age as a duration").into()),
    }
});

/// A write durability argument: `"sync"` or `"async"`.
#[derive(Clone, Copy)]
pub(crate) struct Durability(pub(crate) kv_client::Durability);
argument!(Durability, |object| match object.extract::<Text>()?.0.as_str() {
    "sync" => Ok(kv_client::Durability::Sync),
    "async" => Ok(kv_client::Durability::Async),
    _ => Err(Error::invalid("durability must be 'sync' or 'async'").into()),
});

impl Unsigned {
    pub(crate) fn revision(self) -> Revision {
        Revision(self.0)
    }

    /// Converts the number to an in-memory size. Values that don't fit become `usize::MAX`, which means no limit.
    pub(crate) fn to_usize_saturating(self) -> usize {
        self.0.try_into().unwrap_or(usize::MAX)
    }

    pub(crate) fn to_u32(self) -> Result<u32, Error> {
        self.0.try_into().map_err(|_| Error::invalid(format!("{} is too large here; give at most 2**32 - 1", self.0)))
    }
}

/// Extension methods for applying optional arguments to the Rust client's builders.
pub(crate) trait BuilderExt: Sized {
    fn with<T>(self, argument: Option<T>, set: impl FnOnce(Self, T) -> Self) -> Self {
        match argument {
            Some(argument) => set(self, argument),
            None => self,
        }
    }

    fn when(self, is_wanted: bool, set: impl FnOnce(Self) -> Self) -> Self {
        if is_wanted { set(self) } else { self }
    }
}

impl<Builder> BuilderExt for Builder {}

/// Converts the `if_absent` and `if_revision` arguments to the revision that a conditional write requires. Revision 0
/// means that the key must be absent, and `None` that the write is unconditional.
pub(crate) fn condition(if_absent: bool, if_revision: Option<Unsigned>) -> Result<Option<Revision>, Error> {
    match (if_absent, if_revision) {
        (true, Some(_)) => Err(Error::invalid("if_absent and if_revision are mutually exclusive; give only one")),
        (true, None) => Ok(Some(Revision(0))),
        (false, revision) => Ok(revision.map(Unsigned::revision)),
    }
}

/// Copies the items of a Python list, and returns them with their total size in bytes. Fails as soon as the total
/// exceeds `ARGUMENT_BYTES_MAX`, because even a small list can reference the same large value many times.
pub(crate) fn items_of<'py, T: FromPyObjectOwned<'py>>(
    list: &Bound<'py, PyList>,
    size_of: impl Fn(&T) -> usize,
) -> PyResult<(Vec<T>, usize)> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for item in list {
        let item: T = item.extract().map_err(Into::into)?;
        bytes += size_of(&item) + ITEM_BYTES;
        if bytes > ARGUMENT_BYTES_MAX {
            return Err(Error::invalid("the items of this call exceed 256 MiB; split the call").into());
        }
        items.push(item);
    }
    Ok((items, bytes))
}

fn bytes_of(object: &Bound<'_, PyAny>, what: &str, bytes_max: usize) -> PyResult<Bytes> {
    let copy = |bytes: &[u8]| check_size(what, bytes.len(), bytes_max).map(|()| Bytes::copy_from_slice(bytes));

    if let Ok(bytes) = object.cast::<PyBytes>() {
        copy(bytes.as_bytes())
    } else if let Ok(text) = object.cast::<PyString>() {
        copy(utf8_of(text)?.as_bytes())
    } else if let Ok(array) = object.cast::<PyByteArray>() {
        check_size(what, array.len(), bytes_max)?;
        Ok(array.to_vec().into())
    } else if object.is_instance_of::<PyMemoryView>() {
        // A memoryview may be non-contiguous, and its items may be wider than a byte.
        check_size(what, object.getattr("nbytes")?.extract()?, bytes_max)?;
        copy(object.call_method0("tobytes")?.cast::<PyBytes>()?.as_bytes())
    } else {
        Err(wrong_type(object, &format!("{what} must be bytes, bytearray, memoryview or str")))
    }
}

fn check_size(what: &str, bytes: usize, bytes_max: usize) -> PyResult<()> {
    if bytes > bytes_max {
        return Err(Error::invalid(format!("{what} has at most {bytes_max} bytes, and this one has {bytes}")).into());
    }
    Ok(())
}

fn utf8_of<'a>(text: &'a Bound<'_, PyString>) -> PyResult<&'a str> {
    text.to_str().map_err(|_| Error::invalid("the text has a lone surrogate, which UTF-8 can't store").into())
}

fn duration_of(object: &Bound<'_, PyAny>) -> PyResult<Duration> {
    const EXPECTED: &str = "a duration must be a number of seconds or a timedelta";

    // Python treats `True` as 1, but a bool here is more likely a misplaced flag.
    if object.is_instance_of::<PyBool>() {
        return Err(wrong_type(object, EXPECTED));
    }
    let duration = match object.extract::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) if object.is_instance_of::<PyDelta>() => object.extract().ok(),
        Err(error) if error.is_instance_of::<PyTypeError>(object.py()) => return Err(wrong_type(object, EXPECTED)),
        Err(_too_large) => None,
    };

    let duration = duration.filter(|duration| *duration <= TIME_MAX);
    duration.ok_or_else(|| {
        Error::invalid("a duration must be at least 0 and at most 100 years; give None for no limit").into()
    })
}

fn number_of<T>(object: &Bound<'_, PyAny>, extracted: PyResult<T>, range: &str) -> PyResult<T> {
    let is_no_number = |error: &PyErr| error.is_instance_of::<PyTypeError>(object.py());
    if object.is_instance_of::<PyBool>() || extracted.as_ref().is_err_and(is_no_number) {
        return Err(wrong_type(object, "a whole number must be an int"));
    }
    extracted.map_err(|_| Error::invalid(format!("the number is out of range; give one {range}")).into())
}

fn wrong_type(object: &Bound<'_, PyAny>, expected: &str) -> PyErr {
    match object.get_type().name() {
        Ok(name) => PyTypeError::new_err(format!("{expected}, not {name}")),
        Err(error) => error,
    }
}
