//! Extracts the message from a caught panic.

use std::any::Any;

/// Returns the message of a panic payload, or a placeholder if the payload is not a string.
pub(crate) fn message(panic: &(dyn Any + Send)) -> &str {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}
