//! Parses dates and times in the formats written by RFC 3339 and the `date` command. A time without an offset is
//! interpreted as UTC.

use std::{
    ops::RangeInclusive,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::pasted;

/// Parses a timestamp with day, minute or second precision, such as `2027-01-31` or `2027-01-31T03:00+01:00`. Returns
/// the first and last second of the period that it denotes, or `None` if it is invalid.
#[must_use]
pub fn date(typed: &str) -> Option<RangeInclusive<SystemTime>> {
    let text = pasted::text(typed).to_ascii_uppercase();
    let (day, rest) = text.split_at_checked("2027-01-31".len())?;
    let after_day = rest.strip_prefix(['T', ' ']).unwrap_or(rest);
    let zone = after_day.trim_start_matches(|one: char| one.is_ascii_digit() || one == ':' || one == '.');
    let clock = &after_day[..after_day.len() - zone.len()];

    let (left_out, further_seconds) = match clock.len() {
        // Reject `2027-01-31-03:00`, where the dash is more likely to introduce a time of day than an offset.
        0 if zone.starts_with('-') => return None,
        0 => ("00:00:00", 24 * 3_600 - 1),
        5 => (":00", 59),
        _ => ("", 0),
    };
    let local = humantime::parse_rfc3339_weak(&format!("{day}T{clock}{left_out}")).ok()?;

    let first = match zone.trim_end_matches("UTC").trim() {
        "" | "Z" => local,
        zone => match zone.split_at_checked(1)? {
            ("+", digits) => local - offset(digits)?,
            ("-", digits) => local + offset(digits)?,
            // In a URL query string, a plus sign is decoded as a space.
            _ if rest.starts_with('T') => local - offset(zone)?,
            _ => return None,
        },
    };
    let first = first.max(UNIX_EPOCH);
    Some(first..=first + Duration::from_secs(further_seconds))
}

/// Parses an unsigned UTC offset in the form `01:00`, `0100` or `01`.
fn offset(text: &str) -> Option<Duration> {
    let (hours, rest) = text.split_at_checked(2)?;
    let minutes = if rest.is_empty() { "00" } else { rest.strip_prefix(':').unwrap_or(rest) };
    let time = humantime::parse_rfc3339(&format!("1970-01-01T{hours}:{minutes}:00Z")).ok()?;
    time.duration_since(UNIX_EPOCH).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_is_read_in_its_usual_forms() {
        let expected = humantime::parse_rfc3339("2027-01-31T23:30:00Z").unwrap();
        for typed in [
            "2027-01-31T23:30",
            "2027-01-31t23:30:00z\r\n",
            "2027-01-31 23:30:00 +0000 UTC",
            "2027-02-01T00:30+01:00",
            "2027-02-01T00:30 01:00",
            "2027-02-01 00:30:00 +0100",
            "2027-02-01 00:30:00.000+01",
            "2027-02-01T05:15:00+05:45",
            "2027-01-31T15:30:00-08:00",
        ] {
            assert_eq!(date(typed).map(|span| *span.start()), Some(expected), "{typed:?}");
        }
    }

    #[test]
    fn an_ambiguous_time_zone_is_rejected() {
        for zone in ["+1", "+24:00", "+01:60", "+01:", "+01:00:00", " CET", " PM", "Z+01:00", " 09:00", "ü"] {
            assert_eq!(date(&format!("2027-01-31 08:00{zone}")), None, "{zone}");
        }
        assert_eq!(date("2027-01-31-03:00"), None);
    }
}
