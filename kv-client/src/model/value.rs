//! Value conversions: the types that a put accepts, and methods that read an entry as text or as a number.

use bytes::Bytes;
use kv_core::command::counter;

use super::{
    error::{Error, ErrorKind, Result, shown},
    types::{Entry, KeyEntry},
};

/// A value that the client can take without copying: a `String`, `Vec<u8>`, `&'static str`, or anything else that
/// converts into [`Bytes`]. For other types, the compiler error suggests a conversion.
// Coherence rules don't allow an impl for `&String` or `i64` alongside the blanket impl, which generic callers rely on.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a value that kv can take",
    label = "expected `String`, `Vec<u8>`, `Bytes` or `&'static str`",
    note = "for borrowed text or bytes, pass `.to_string()` or `.to_vec()`, or call `Client::put_copy`",
    note = "for a number, pass `.to_string()`; `Entry::number` reads it back",
    note = "for a type of your own, use `client.json::<T>()`, with the feature `json`"
)]
pub trait IntoValue: Into<Bytes> {}

#[diagnostic::do_not_recommend]
impl<T: Into<Bytes>> IntoValue for T {}

impl Entry {
    /// Returns the value as a string slice.
    ///
    /// # Errors
    /// Returns `Invalid` if the value is not valid UTF-8.
    pub fn text(&self) -> Result<&str> {
        text(None, &self.value)
    }

    /// Parses the value as a [counter](crate::Client::increment).
    ///
    /// # Errors
    /// Returns `Invalid` unless the value is the canonical (shortest) decimal representation of an `i64`.
    pub fn number(&self) -> Result<i64> {
        number(None, &self.value)
    }
}

impl KeyEntry {
    /// Returns the value as a string slice.
    ///
    /// # Errors
    /// Fails like [`Entry::text`], but the error also includes the key.
    pub fn text(&self) -> Result<&str> {
        text(Some(&self.key), &self.value)
    }

    /// Parses the value as a [counter](crate::Client::increment).
    ///
    /// # Errors
    /// Fails like [`Entry::number`], but the error also includes the key.
    pub fn number(&self) -> Result<i64> {
        number(Some(&self.key), &self.value)
    }
}

pub(crate) fn text<'a>(key: Option<&[u8]>, value: &'a [u8]) -> Result<&'a str> {
    str::from_utf8(value).map_err(|_| invalid_value(key, "is not valid UTF-8; the field `value` has its bytes"))
}

fn number(key: Option<&[u8]>, value: &[u8]) -> Result<i64> {
    counter::parse(value).ok_or_else(|| invalid_value(key, "is not a 64-bit whole number such as 17 or -5"))
}

/// Returns the error for a value in the wrong format. `cause` completes the sentence "the value ...".
pub(crate) fn invalid_value(key: Option<&[u8]>, cause: &str) -> Error {
    match key {
        Some(key) => {
            Error::not_applied(ErrorKind::Invalid, format!("the value of {} {cause}", shown(key))).with_key(key)
        }
        None => Error::not_applied(ErrorKind::Invalid, format!("the value {cause}")),
    }
}
