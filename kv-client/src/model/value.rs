//! Values as applications write and read them: the types that a put takes, and entries as text and numbers.

use bytes::Bytes;
use kv_core::command::counter;

use super::{
    error::{Error, ErrorKind, Result, shown},
    types::{Entry, KeyEntry},
};

/// A value that the client takes without a copy: a `String`, a `Vec<u8>`, a `&'static str`, and all else that converts into
/// [`Bytes`]. For any other type, the compiler's message says what to write.
// Coherence forbids an implementation for `&String` or `i64` beside the blanket one, on which generic callers rely.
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
    /// The value as text.
    ///
    /// # Errors
    /// `Invalid` if it is no UTF-8.
    pub fn text(&self) -> Result<&str> {
        text(None, &self.value)
    }

    /// The value as the number of a [counter](crate::Client::increment).
    ///
    /// # Errors
    /// `Invalid` unless it is the shortest decimal text of an `i64`.
    pub fn number(&self) -> Result<i64> {
        number(None, &self.value)
    }
}

impl KeyEntry {
    /// The value as text.
    ///
    /// # Errors
    /// As [`Entry::text`], with the key.
    pub fn text(&self) -> Result<&str> {
        text(Some(&self.key), &self.value)
    }

    /// The value as the number of a [counter](crate::Client::increment).
    ///
    /// # Errors
    /// As [`Entry::number`], with the key.
    pub fn number(&self) -> Result<i64> {
        number(Some(&self.key), &self.value)
    }
}

pub(crate) fn text<'a>(key: Option<&[u8]>, value: &'a [u8]) -> Result<&'a str> {
    str::from_utf8(value).map_err(|_| invalid_value(key, "is no UTF-8; the field `value` has its bytes"))
}

fn number(key: Option<&[u8]>, value: &[u8]) -> Result<i64> {
    counter::add(Some(value), 0)
        .map_err(|_| invalid_value(key, "is no whole number of 64 bits, written as in 17 or -5"))
}

/// The error for a value of the wrong form. `cause` continues the sentence "the value ...".
pub(crate) fn invalid_value(key: Option<&[u8]>, cause: &str) -> Error {
    match key {
        Some(key) => {
            Error::not_applied(ErrorKind::Invalid, format!("the value of {} {cause}", shown(key))).with_key(key)
        }
        None => Error::not_applied(ErrorKind::Invalid, format!("the value {cause}")),
    }
}
