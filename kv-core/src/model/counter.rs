//! Counters, which are values that hold an `i64` as decimal text in its shortest form.

use crate::model::{error::Error, types::Value};

/// Maximum length of a counter's decimal text, in bytes.
pub const BYTES_MAX: usize = 20;

/// The reason why an increment failed and left the counter unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncrementError {
    /// The stored value is not an `i64` in its shortest decimal form.
    NoNumber,
    /// The result would overflow an `i64`.
    Overflow,
}

/// Parses `value` as a counter, and returns its sum with `by`. A missing value counts as 0.
///
/// # Errors
/// Fails if the value is not a valid counter, or the sum overflows.
pub fn add(value: Option<&[u8]>, by: i64) -> Result<i64, IncrementError> {
    value.map_or(Some(0), parse).ok_or(IncrementError::NoNumber)?.checked_add(by).ok_or(IncrementError::Overflow)
}

/// Parses a value as a counter. Returns `None` unless the value is an `i64` in its shortest decimal form.
#[inline]
#[must_use]
pub fn parse(value: &[u8]) -> Option<i64> {
    match value {
        [b'0'] => Some(0),
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if value.len() <= BYTES_MAX => {
            str::from_utf8(value).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// Encodes a number as a counter value, in decimal text.
#[must_use]
pub fn value_of(number: i64) -> Value {
    Value::new(number.to_string()).expect("a number has at most 20 characters")
}

impl From<IncrementError> for Error {
    fn from(reason: IncrementError) -> Self {
        Self::invalid(match reason {
            IncrementError::NoNumber => {
                "the key's value is no counter; a counter is a decimal 64-bit integer without a plus, leading zeros or spaces"
            }
            IncrementError::Overflow => "the sum does not fit into a signed 64-bit integer; the counter is unchanged",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shortest_text_is_a_number() {
        assert_eq!(add(None, -3), Ok(-3));
        assert_eq!(add(Some(b"-9223372036854775808"), 1), Ok(i64::MIN + 1));
        assert_eq!(add(Some(b"9223372036854775807"), 1), Err(IncrementError::Overflow));
        for text in ["", "+1", "01", "-0", " 1", "1\n", "1.0", "9223372036854775808", "000000000000000000000001"] {
            assert_eq!(add(Some(text.as_bytes()), 0), Err(IncrementError::NoNumber), "{text:?}");
        }
    }
}
