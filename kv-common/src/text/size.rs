//! Parses human-written byte sizes, such as `512MiB`, `512 mib` or a plain number of bytes.
//!
//! `MB` and `M` are rejected because they are ambiguous between decimal and binary units. Commas and points are also
//! rejected, since they could be either decimal or thousands separators.

/// The size units, each 1,024 times the previous one.
const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

/// The error returned when a byte size can't be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotSize {
    /// The number is not a non-negative integer, or the unit doesn't resemble any known unit.
    #[error("write a whole number of bytes, or one with KiB, MiB, GiB or TiB, as in `512MiB`")]
    Malformed,
    /// The unit is not supported, but starts with the same letter as a supported one (`MB`, for example).
    #[error("the units are B, KiB, MiB, GiB and TiB; did you mean `{}`?", exact_size(*.nearest))]
    OtherUnit {
        /// The size in bytes if the similar supported unit was intended.
        nearest: u64,
    },
    /// The size is too large for the setting.
    #[error("this size is too large")]
    TooGreat,
}

/// Parses a size into a number of bytes. The unit is case-insensitive, and `_` is allowed as a digit separator.
///
/// # Errors
/// Fails if the text is not a valid size.
pub fn size(text: &str) -> Result<u64, NotSize> {
    let text = text.trim();
    let (digits, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number = digits.trim().replace('_', "").parse::<u64>().map_err(|error| match error.kind() {
        std::num::IntErrorKind::PosOverflow => NotSize::TooGreat,
        _ => NotSize::Malformed,
    })?;
    let Some(initial) = unit.chars().next() else { return Ok(number) };

    // Select the unit by its first letter, so that a near miss gets a suggested correction.
    let power = UNITS.iter().position(|known| known.starts_with(initial.to_ascii_uppercase()));
    let power = power.ok_or(NotSize::Malformed)?;
    let bytes = number.checked_mul(1 << (10 * power)).ok_or(NotSize::TooGreat)?;
    if unit.eq_ignore_ascii_case(UNITS[power]) { Ok(bytes) } else { Err(NotSize::OtherUnit { nearest: bytes }) }
}

/// Parses a size like [`size`], into a narrower integer type.
///
/// # Errors
/// Fails if the text is not a valid size, or if the size doesn't fit in `T`.
pub fn size_as<T: TryFrom<u64>>(text: &str) -> Result<T, NotSize> {
    T::try_from(size(text)?).map_err(|_| NotSize::TooGreat)
}

/// Formats a byte count using the largest unit that divides it evenly, so that [`size`] parses it back exactly.
#[must_use]
pub fn exact_size(bytes: u64) -> String {
    if bytes == 0 {
        return "0".to_owned();
    }
    let power = (bytes.trailing_zeros() as usize / 10).min(UNITS.len() - 1);
    format!("{}{}", bytes >> (10 * power), UNITS[power])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_read_with_and_without_a_unit() {
        for text in ["512MiB", "512 mib", " 512\u{a0}MIB\r", "524288KiB", "536870912", "536_870_912", "536870912B"] {
            assert_eq!(size(text), Ok(512 << 20), "{text}");
        }
        for bytes in [0, 1, 1_000, 3 << 30, 1 << 60, u64::MAX] {
            assert_eq!(size(&exact_size(bytes)), Ok(bytes));
        }
    }

    #[test]
    fn an_invalid_size_reports_its_cause() {
        for text in ["", "MiB", "-1", "1.5GiB", "1,000", "1e+08", "5 apples", "5ü"] {
            assert_eq!(size(text), Err(NotSize::Malformed), "{text}");
        }
        for text in ["512MB", "512M", "512Mi", "512 megabytes"] {
            assert!(size(text).unwrap_err().to_string().ends_with("did you mean `512MiB`?"), "{text}");
        }
        for text in ["16777216TiB", "18446744073709551616"] {
            assert_eq!(size(text), Err(NotSize::TooGreat), "{text}");
        }
        assert_eq!(size_as::<u32>("4GiB"), Err(NotSize::TooGreat));
    }
}
