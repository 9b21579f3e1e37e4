//! Errors returned to Python, where they are converted to the exceptions in `kv_client.errors`.

use kv_client::{ErrorKind, Outcome};
use pyo3::prelude::*;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// An error from the Rust client or from this crate. It contains no Python objects, so it is safe to hold on the
/// runtime thread.
#[derive(Clone, Debug)]
pub(crate) struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    message: String,
    /// The underlying error from the Rust client, if any, which may carry more details.
    cause: Option<Box<kv_client::Error>>,
}

impl Error {
    /// Creates an error for a call that had no effect.
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, outcome: Outcome::NotApplied, message: message.into(), cause: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn closed() -> Self {
        Self::invalid("the client is closed; make a new one")
    }

    pub(crate) fn panicked() -> Self {
        Self::new(ErrorKind::Internal, "the client panicked; please report this").with_unknown_outcome("")
    }

    /// Marks the error's outcome as unknown, meaning that the call may have taken effect, and appends `remark` to the
    /// message.
    pub(crate) fn with_unknown_outcome(mut self, remark: &str) -> Self {
        self.outcome = Outcome::Unknown;
        self.message.push_str(remark);
        self
    }

    fn exception<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let classes = py.import("kv_client.errors")?;
        let kind = format!("{:?}", self.kind);
        let counter = self.cause.as_ref().and_then(|cause| cause.counter());

        let exception = match self.outcome {
            Outcome::Unknown => {
                let message = format!("{} (it is not known whether the operation took effect)", self.message);
                classes.getattr("OutcomeUnknown")?.call1((message,))?
            }
            Outcome::NotApplied if counter.is_some() => {
                let exception = classes.getattr("OutOfBounds")?.call1((&self.message,))?;
                exception.setattr("counter", counter)?;
                exception
            }
            // Fall back to the base class for error kinds that are newer than this package.
            Outcome::NotApplied => {
                classes.getattr(&kind).or_else(|_| classes.getattr("KvError"))?.call1((&self.message,))?
            }
        };
        exception.setattr("kind", kind)?;

        if let Some(cause) = &self.cause {
            let entry = cause.current_entry().map(|entry| (&entry.value[..], entry.revision.0));
            exception.setattr("retry_after", cause.retry_after().map(|time| time.as_secs_f64()))?;
            exception.setattr("current", cause.current().map(|revision| revision.0))?;
            exception.setattr("key", cause.key())?;
            exception.setattr("_current_entry", entry)?;
        }
        Ok(exception)
    }
}

impl From<kv_client::Error> for Error {
    fn from(error: kv_client::Error) -> Self {
        // The option has a different name in the Python API.
        let message = error.message().replace("`bytes_max`", "`max_bytes`");
        Self { kind: error.kind(), outcome: error.outcome(), message, cause: Some(Box::new(error)) }
    }
}

/// Converts the error to a Python exception. This must only be called on a Python thread.
impl From<Error> for PyErr {
    fn from(error: Error) -> Self {
        Python::attach(|py| error.exception(py).map_or_else(|failure| failure, Self::from_value))
    }
}
