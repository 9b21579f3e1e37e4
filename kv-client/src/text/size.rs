//! Reads sizes as people write them: `512MiB`, `512 mib`, or a plain number of bytes.
//!
//! `MB` and `M` are refused, since people mean two things by them. So are a comma and a point, which could be a decimal one or
//! part thousands.

/// Each unit is 1,024 times the one before.
const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

/// The reason why a text is no size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotSize {
    /// It is no whole number, or its unit is like none that is known.
    #[error("write a whole number of bytes, or one with KiB, MiB, GiB or TiB, as in `512MiB`")]
    Malformed,
    /// Its unit only begins like a known one, as `MB` does.
    #[error("the units are B, KiB, MiB, GiB and TiB; did you mean `{}`?", exact_size(*.nearest))]
    OtherUnit {
        /// The bytes that it would be with that known unit.
        nearest: u64,
    },
    /// It is more than the setting can hold.
    #[error("this size is too great")]
    TooGreat,
}

/// Reads a size, and returns its bytes. The unit may have any case, and `_` may part the digits.
///
/// # Errors
/// If the text is no size.
pub fn size(text: &str) -> Result<u64, NotSize> {
    let text = text.trim();
    let (digits, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number = digits.trim().replace('_', "").parse::<u64>().map_err(|error| match error.kind() {
        std::num::IntErrorKind::PosOverflow => NotSize::TooGreat,
        _ => NotSize::Malformed,
    })?;
    let Some(initial) = unit.chars().next() else { return Ok(number) };

    // The first letter chooses the unit, so that a near miss can be told what to write.
    let power = UNITS.iter().position(|known| known.starts_with(initial.to_ascii_uppercase()));
    let power = power.ok_or(NotSize::Malformed)?;
    let bytes = number.checked_mul(1 << (10 * power)).ok_or(NotSize::TooGreat)?;
    if unit.eq_ignore_ascii_case(UNITS[power]) { Ok(bytes) } else { Err(NotSize::OtherUnit { nearest: bytes }) }
}

/// The same as [`size`], for a narrower type.
///
/// # Errors
/// If the text is no size, or one that the type can't hold.
pub fn size_as<T: TryFrom<u64>>(text: &str) -> Result<T, NotSize> {
    T::try_from(size(text)?).map_err(|_| NotSize::TooGreat)
}

/// Bytes in the greatest unit that divides them, so that [`size`] reads them back exactly.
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
    fn a_text_that_is_no_size_gets_its_cause() {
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
