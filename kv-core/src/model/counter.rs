//! Counters: values that are the shortest decimal text of an `i64`.

use crate::model::{error::Error, types::Value};

/// Bytes of the longest number.
pub const BYTES_MAX: usize = 20;

/// The reason for which an increment changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncrementError {
    /// The value is no such text.
    NoNumber,
    /// The sum is no `i64`.
    Overflow,
}

/// Adds to the number in a value. An absent key counts as 0.
///
/// # Errors
/// If the value is no number, or the sum overflows.
pub fn add(value: Option<&[u8]>, by: i64) -> Result<i64, IncrementError> {
    value.map_or(Some(0), parse).ok_or(IncrementError::NoNumber)?.checked_add(by).ok_or(IncrementError::Overflow)
}

/// The number in a value, if that is a counter.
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

/// The value that holds a number.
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
