//! Parses human-written durations.

use std::time::Duration;

use kv_core::types::Ttl;

const SECOND: u128 = 1_000_000_000;

/// A unit of time: its accepted spellings, and its length in nanoseconds.
type Unit = (&'static [&'static str], u128);

const UNITS: [Unit; 8] = [
    (&["ns", "nsec", "nanos"], 1),
    (&["us", "µs", "usec"], 1_000),
    (&["ms", "msec", "millis", "millisecond", "milliseconds"], 1_000_000),
    (&["s", "sec", "secs", "second", "seconds"], SECOND),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600 * SECOND),
    (&["d", "day", "days"], 86_400 * SECOND),
    (&["w", "wk", "wks", "week", "weeks"], 604_800 * SECOND),
];

/// Parses a duration such as `30s`, `250ms`, `1h30m`, `1.5h` or `7d`. A bare number such as `90` means seconds.
///
/// # Errors
/// Returns a human-readable message if `text` is not a valid duration.
pub fn duration(text: &str) -> Result<Duration, String> {
    let nanos =
        nanos(text.trim()).map_err(|reason| format!("{reason}; write a time as in 30s, 250ms, 1.5h or 1h30m"))?;
    let seconds = u64::try_from(nanos / SECOND).map_err(|_| "the time is too long".to_owned())?;
    Ok(Duration::new(seconds, (nanos % SECOND) as u32))
}

/// Parses a time to live (TTL).
///
/// # Errors
/// Fails if the text is not a duration, or is outside the range allowed for a key's TTL.
pub fn ttl(typed: &str) -> Result<Duration, String> {
    let time = duration(typed)?;
    Ttl::from_millis(millis(time)).map(|_| time).map_err(|error| error.message().to_owned())
}

/// Converts a duration to whole milliseconds, rounding down and saturating at `u64::MAX`.
#[must_use]
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn is_of_number(character: char) -> bool {
    character.is_ascii_digit() || character == '.'
}

fn nanos(text: &str) -> Result<u128, String> {
    if text.is_empty() {
        return Err("the time is empty".to_owned());
    }
    if text.starts_with('-') {
        return Err("a time can't be negative".to_owned());
    }
    if text.contains(',') {
        return Err("a time can't contain a comma, so use a decimal point for a fraction".to_owned());
    }
    let mut rest = text;
    let mut sum = 0_u128;
    while !rest.is_empty() {
        // Don't interpret `1m.30s` as one minute and 0.3 seconds.
        if rest.starts_with('.') && rest != text {
            return Err("a decimal point can't follow a unit".to_owned());
        }
        let (number, tail) = split(rest, is_of_number);
        let (unit, tail) = split(tail, |character| !is_of_number(character) && !character.is_whitespace());
        let unit = match (number, unit) {
            ("", _) => return Err(format!("{unit:?} has no number before it")),
            (_, "") if number == text => SECOND,
            (_, "") => return Err(format!("{number} has no unit")),
            _ => unit_nanos(unit)?,
        };
        sum = sum.saturating_add(times(number, unit).ok_or_else(|| format!("{number} is not a number"))?);
        rest = tail;
    }
    Ok(sum)
}

/// Splits `text` into the leading characters that satisfy `belongs` and the remainder, with leading whitespace removed
/// from the remainder.
fn split(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    let (head, tail) = text.split_at(text.find(|character| !belongs(character)).unwrap_or(text.len()));
    (head, tail.trim_start())
}

fn unit_nanos(unit: &str) -> Result<u128, String> {
    let find = |unit: &str| UNITS.iter().find(|(names, _)| names.contains(&unit)).map(|(_, nanos)| *nanos);
    find(unit).ok_or_else(|| match find(&unit.to_lowercase()) {
        Some(_) => format!("{unit:?} is not a unit: units are in lower case, and m stands for minutes"),
        None => format!("{unit:?} is not a unit: the units are ms, s, m, h, d and w"),
    })
}

/// Parses `number` as a decimal and multiplies it by `unit`, rounding up. Returns `None` if `number` is just `.`, or
/// has more than one decimal point.
fn times(number: &str, unit: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') || number == "." {
        return None;
    }
    let digit = |byte: u8| u128::from(byte - b'0');
    let whole = whole.bytes().fold(0_u128, |sum, byte| sum.saturating_mul(10).saturating_add(digit(byte)));
    let fraction = fraction.bytes().rev().fold(0, |sum, byte| (sum + digit(byte) * unit).div_ceil(10));
    Some(whole.saturating_mul(unit).saturating_add(fraction))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_type_them() {
        let typed = [
            ("30s", 30_000),
            ("90", 90_000),
            ("0", 0),
            ("0.1", 100),
            ("250ms", 250),
            ("1h30m", 5_400_000),
            (" 1 hour 30 min\n", 5_400_000),
            ("1.5h", 5_400_000),
            (".25m", 15_000),
            ("7d", 604_800_000),
        ];
        for (text, millis) in typed {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text:?}");
        }
        assert_eq!(duration("0.0000000000000000000000000000000000000000001s"), Ok(Duration::from_nanos(1)));
    }

    #[test]
    fn a_malformed_duration_reports_its_cause() {
        let missed = [
            (" ", "is empty"),
            ("-5s", "negative"),
            ("1,5h", "can't contain a comma"),
            ("1h30", "30 has no unit"),
            ("1 2s", "1 has no unit"),
            ("h", "no number before"),
            ("1M", "lower case"),
            ("3y", "\"y\" is not a unit"),
            ("1\u{1b}[m", "\\u{1b}"),
            ("1m.30s", "can't follow a unit"),
            ("1.2.3s", "1.2.3 is not a number"),
            (".", ". is not a number"),
            ("99999999999999999999999999999999999999999999w", "too long"),
        ];
        for (text, reason) in missed {
            let message = duration(text).unwrap_err();
            assert!(message.contains(reason), "{text:?}: {message}");
        }
    }
}
