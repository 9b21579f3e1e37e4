//! Parses integers that were typed or pasted by a user.

use std::{
    fmt::Display,
    num::{IntErrorKind, ParseIntError},
    ops::RangeInclusive,
    str::FromStr,
    time::Duration,
};

use super::{duration::duration, pasted};

/// Parses an integer, allowing `_` as a digit separator. Commas and points are rejected because they could be decimal
/// separators.
///
/// # Errors
/// Returns a human-readable message if the text is not a valid `T`.
pub fn number<T: FromStr<Err = ParseIntError>>(typed: &str) -> Result<T, String> {
    let text = pasted::text(typed).replace('_', "");
    text.parse().map_err(|error: ParseIntError| {
        let reason = match error.kind() {
            IntErrorKind::PosOverflow => "this number is too large",
            IntErrorKind::Zero => "write a whole number from 1, or leave the option out",
            _ if text.starts_with('-') => "write a whole number that is not negative",
            _ => "write a whole number without a unit",
        };
        reason.to_owned()
    })
}

/// Parses a positive integer.
///
/// # Errors
/// Returns a human-readable message if the text is not an integer of at least 1.
pub fn positive(typed: &str) -> Result<u64, String> {
    match number(typed)? {
        0 => Err("write a whole number from 1".to_owned()),
        number => Ok(number),
    }
}

/// Returns a parser that accepts integers within `bounds`.
pub fn number_within<T>(bounds: RangeInclusive<T>) -> impl Fn(&str) -> Result<T, String> + Clone
where
    T: FromStr<Err = ParseIntError> + PartialOrd + Display + Clone,
{
    move |typed| match number(typed) {
        Ok(number) if bounds.contains(&number) => Ok(number),
        _ => Err(format!("write a whole number from {} to {}", bounds.start(), bounds.end())),
    }
}

/// Parses a setting measured in milliseconds, given as a bare number or a duration: `50`, `50ms` or `2s`.
///
/// # Errors
/// Returns a human-readable message unless the text is a whole number of milliseconds that fits in `T`.
pub fn whole_millis<T: TryFrom<u128>>(typed: &str) -> Result<T, String> {
    whole_units(typed, Duration::from_millis(1), "milliseconds")
}

/// Parses a setting measured in minutes, given as a bare number or a duration: `10`, `10m` or `1h`.
///
/// # Errors
/// Returns a human-readable message unless the text is a whole number of minutes that fits in a `u64`.
pub fn whole_minutes(typed: &str) -> Result<u64, String> {
    whole_units(typed, Duration::from_mins(1), "minutes")
}

fn whole_units<T: TryFrom<u128>>(typed: &str, unit: Duration, unit_name: &str) -> Result<T, String> {
    let not_whole = || format!("write a whole number of {unit_name}");
    let count = if typed.contains(char::is_alphabetic) {
        let nanos = duration(&pasted::text(typed).replace('_', ""))?.as_nanos();
        if !nanos.is_multiple_of(unit.as_nanos()) {
            return Err(not_whole());
        }
        nanos / unit.as_nanos()
    } else {
        number(typed).map_err(|_| not_whole())?
    };
    T::try_from(count).map_err(|_| "the time is too long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_read_as_it_is_pasted_but_never_guessed() {
        for typed in ["1000", "1000\r\n", " 1_000 ", "\u{feff}\"1000\"", "+1000"] {
            assert_eq!(number(typed), Ok(1_000_u16), "{typed:?}");
        }
        for typed in ["", "1,000", "1.000", "1\n2", "1k", "-1", "65536"] {
            assert!(number::<u16>(typed).is_err(), "{typed:?}");
        }
    }

    #[test]
    fn a_setting_with_a_unit_in_its_name_takes_any_time_that_it_can_hold() {
        for typed in ["1500", "1500ms", "1_500 ms\n", "1.5s"] {
            assert_eq!(whole_millis(typed), Ok(1_500_u32), "{typed:?}");
        }
        for typed in ["", "1.5", "1.5ms", "500us", "-1", "5MiB", "50d"] {
            assert!(whole_millis::<u32>(typed).is_err(), "{typed:?}");
        }
    }
}
