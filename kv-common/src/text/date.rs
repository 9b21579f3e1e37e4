//! Parses dates and times in the formats written by RFC 3339 and the `date` command.
//!
//! Every time that a user types selects stored data, such as a backup or a message. So a time in the future is a
//! mistake, and so is a time that could be read in two zones: either would silently select the wrong data.

use std::{
    env, fs,
    ops::RangeInclusive,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::pasted;

/// Maximum tolerated clock skew between machines. A time further in the future than this is assumed to be wrong.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_mins(10);

const EXAMPLES: &str = "write a time in UTC or with its offset, such as 2027-01-31T03:00Z or 2027-01-31T04:00+01:00";

/// Parses a timestamp with day, minute or second precision, such as `2027-01-31` or `2027-01-31T03:00+01:00`. Returns
/// the first and last second of the period that it denotes.
///
/// # Errors
/// Fails if the timestamp is malformed, if its period begins [in the future](is_in_future), or if it has no offset and
/// the local time zone is not UTC.
pub fn past_time(typed: &str) -> Result<RangeInclusive<SystemTime>, String> {
    let (span, has_offset) = parse(typed).ok_or(EXAMPLES)?;
    if !has_offset && !is_local_zone_utc() {
        return Err(format!("the time has no offset, and the local time zone is not UTC; {EXAMPLES}"));
    }
    if is_in_future(*span.start()) {
        let now = humantime::format_rfc3339_seconds(SystemTime::now());
        return Err(format!("the time is in the future, as it is {now} now; {EXAMPLES}"));
    }
    Ok(span)
}

/// Returns whether `time` is more than [`CLOCK_SKEW_MAX`] ahead of this machine's clock.
#[must_use]
pub fn is_in_future(time: SystemTime) -> bool {
    time > SystemTime::now() + CLOCK_SKEW_MAX
}

/// Returns whether the local time zone, which `TZ` or `/etc/localtime` sets, is UTC all year round.
fn is_local_zone_utc() -> bool {
    let zone = env::var("TZ").unwrap_or_else(|_| "/etc/localtime".to_owned());
    let zone = zone.trim_start_matches(':');
    // A zone file's last line is its current rule, in the same POSIX syntax that `TZ` may use in place of a name.
    match fs::read(Path::new("/usr/share/zoneinfo").join(zone)) {
        Ok(file) => file.ends_with(b"\nUTC0\n") || file.ends_with(b"\nGMT0\n"),
        Err(_) => ["", "/etc/localtime", "UTC", "UTC0", "Etc/UTC", "GMT", "GMT0"].contains(&zone),
    }
}

/// Returns the period that a timestamp denotes, and whether the timestamp has an offset. Without one, it is read as
/// UTC.
fn parse(typed: &str) -> Option<(RangeInclusive<SystemTime>, bool)> {
    let text = pasted::text(typed).to_ascii_uppercase();
    let (day, rest) = text.split_at_checked("2027-01-31".len())?;
    let after_day = rest.trim_prefix(['T', ' ']);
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
    Some((first..=first + Duration::from_secs(further_seconds), !zone.is_empty()))
}

/// Parses an unsigned UTC offset in the form `01:00`, `0100` or `01`.
fn offset(text: &str) -> Option<Duration> {
    let (hours, rest) = text.split_at_checked(2)?;
    let minutes = if rest.is_empty() { "00" } else { rest.trim_prefix(':') };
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
            assert_eq!(parse(typed).map(|(span, _)| *span.start()), Some(expected), "{typed:?}");
        }
    }

    #[test]
    fn z_and_utc_count_as_an_offset() {
        for (zone, has_offset) in [("", false), (" \r\n", false), ("Z", true), (" UTC", true), ("-08:00", true)] {
            assert_eq!(parse(&format!("2027-01-31T08:00{zone}")).unwrap().1, has_offset, "{zone:?}");
        }
    }

    #[test]
    fn an_ambiguous_time_zone_is_rejected() {
        for zone in ["+1", "+24:00", "+01:60", "+01:", "+01:00:00", " CET", " PM", "Z+01:00", " 09:00", "ü"] {
            assert_eq!(parse(&format!("2027-01-31 08:00{zone}")), None, "{zone}");
        }
        assert_eq!(parse("2027-01-31-03:00"), None);
    }
}
