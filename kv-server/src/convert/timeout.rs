//! Parses the `grpc-timeout` header.

use std::time::Duration;

/// Parses a duration in the `grpc-timeout` format: up to 8 digits followed by a unit letter.
pub(crate) fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use kv_judge::fuzz::Target;

    use super::*;

    #[test]
    fn timeouts_are_parsed_in_grpc_format() {
        assert_eq!(parse_timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        for bad in ["", "S", "5", "123456789S", "5x", "-1S", "5\u{e4}"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }

    #[test]
    fn any_timeout_is_bounded_or_refused() {
        let longest = Duration::from_hours(99_999_999);
        let seeds = vec![b"99999999H".to_vec(), b"250m".to_vec()];

        Target { name: "grpc_timeout", runs: 2_000, bytes_max: 32, seeds }.run_on_text(|input| {
            let timeout = parse_timeout(&String::from_utf8_lossy(input));
            assert!(timeout <= Some(longest));
            format!("{timeout:?}")
        });
    }
}
