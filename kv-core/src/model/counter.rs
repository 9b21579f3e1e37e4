//! Counters, which are values that hold an `i64` as decimal text in its shortest form.

use crate::model::{
    codec::{CodecError, Reader, put_u64},
    error::{Error, ErrorKind},
    types::Value,
};

/// Maximum length of a counter's decimal text, in bytes.
pub const BYTES_MAX: usize = 20;

/// The limits that an increment must respect.
///
/// Only the bound in the increment's direction applies, so a counter that is already beyond a bound can move back
/// towards it. An increment by 0 checks both bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    at_least: i64,
    at_most: i64,
}

impl Bounds {
    /// The bounds of an increment that only an overflow can stop.
    pub const NONE: Self = Self { at_least: i64::MIN, at_most: i64::MAX };
    /// The size of encoded bounds, in bytes.
    pub(crate) const BYTES: usize = 16;

    /// Creates inclusive bounds.
    ///
    /// # Errors
    /// Returns `Invalid` if `at_least` is greater than `at_most`.
    pub fn new(at_least: Option<i64>, at_most: Option<i64>) -> Result<Self, Error> {
        let (at_least, at_most) = (at_least.unwrap_or(i64::MIN), at_most.unwrap_or(i64::MAX));
        if at_least > at_most {
            return Err(Error::invalid(format!(
                "the lower bound {at_least} is above the upper bound {at_most}; correct one of them"
            )));
        }
        Ok(Self { at_least, at_most })
    }

    /// Returns the lower bound, or `None` if it excludes no value.
    #[must_use]
    pub fn at_least(self) -> Option<i64> {
        (self.at_least > i64::MIN).then_some(self.at_least)
    }

    /// Returns the upper bound, or `None` if it excludes no value.
    #[must_use]
    pub fn at_most(self) -> Option<i64> {
        (self.at_most < i64::MAX).then_some(self.at_most)
    }

    /// Returns whether either bound excludes a value.
    #[must_use]
    pub fn is_set(self) -> bool {
        self != Self::NONE
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        put_u64(out, self.at_least.cast_unsigned());
        put_u64(out, self.at_most.cast_unsigned());
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let (at_least, at_most) = (reader.u64()?.cast_signed(), reader.u64()?.cast_signed());
        Self::new(Some(at_least), Some(at_most)).map_err(|_| CodecError("bounds in ascending order"))
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self::NONE
    }
}

/// The reason why an increment failed and left the counter unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IncrementError {
    /// The stored value is not an `i64` in its shortest decimal form.
    NoNumber,
    /// The result would overflow an `i64`.
    Overflow,
    /// The result would violate one of the increment's [`Bounds`].
    OutOfBounds {
        /// The counter's unchanged value.
        value: i64,
    },
}

/// Parses `value` as a counter, and returns its sum with `by`. A missing value counts as 0.
///
/// # Errors
/// Fails if the value is not a valid counter, or the sum violates `bounds` or overflows.
pub fn add(value: Option<&[u8]>, by: i64, bounds: Bounds) -> Result<i64, IncrementError> {
    add_to(value.map_or(Some(0), parse).ok_or(IncrementError::NoNumber)?, by, bounds)
}

/// Returns the sum of `value` and `by`, unless it violates `bounds` or overflows.
pub(crate) fn add_to(value: i64, by: i64, bounds: Bounds) -> Result<i64, IncrementError> {
    // A sum that overflows has passed any bound in its direction, and is reported as a violation of that bound.
    let sum = value.saturating_add(by);
    if (by <= 0 && sum < bounds.at_least) || (by >= 0 && sum > bounds.at_most) {
        return Err(IncrementError::OutOfBounds { value });
    }
    value.checked_add(by).ok_or(IncrementError::Overflow)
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
        match reason {
            IncrementError::NoNumber => Self::invalid(
                "the key's value is no counter; a counter is a decimal 64-bit integer without a plus, leading zeros or spaces",
            ),
            IncrementError::Overflow => {
                Self::invalid("the sum does not fit into a signed 64-bit integer; the counter is unchanged")
            }
            IncrementError::OutOfBounds { value } => Self::not_applied(
                ErrorKind::Conflict,
                format!("the counter is {value}, so the result would be out of bounds; nothing was written"),
            )
            .with(|detail| detail.counter = Some(value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shortest_text_is_a_number() {
        let add = |value, by| add(value, by, Bounds::NONE);
        assert_eq!(add(None, -3), Ok(-3));
        assert_eq!(add(Some(b"-9223372036854775808"), 1), Ok(i64::MIN + 1));
        assert_eq!(add(Some(b"9223372036854775807"), 1), Err(IncrementError::Overflow));
        for text in ["", "+1", "01", "-0", " 1", "1\n", "1.0", "9223372036854775808", "000000000000000000000001"] {
            assert_eq!(add(Some(text.as_bytes()), 0), Err(IncrementError::NoNumber), "{text:?}");
        }
    }

    #[test]
    fn only_the_bound_in_the_direction_of_the_increment_applies() {
        let bounds = Bounds::new(Some(0), Some(10)).unwrap();
        let add = |value: i64, by| add(Some(value.to_string().as_bytes()), by, bounds);
        for (value, by) in [(1, -1), (9, 1), (15, -1), (-5, 1), (0, 0), (10, 0)] {
            assert_eq!(add(value, by), Ok(value + by), "{value} + {by}");
        }
        for (value, by) in [(0, -1), (10, 1), (15, 1), (-5, -1), (-1, 0), (11, 0), (5, i64::MAX), (-1, i64::MIN)] {
            assert_eq!(add(value, by), Err(IncrementError::OutOfBounds { value }), "{value} + {by}");
        }
        assert_eq!(super::add(None, -1, bounds), Err(IncrementError::OutOfBounds { value: 0 }));
    }

    #[test]
    fn bounds_that_exclude_every_value_are_invalid() {
        assert_eq!(Bounds::new(Some(1), Some(0)).unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(Bounds::new(Some(1), Some(1)).map(Bounds::is_set), Ok(true));
    }
}
