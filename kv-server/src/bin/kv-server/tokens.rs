//! Redacts user tokens from error messages and log output. Messages quote command-line arguments, environment variables
//! and configuration file lines, and a token may have been pasted into any of them.

use std::borrow::Cow;

use clap::{Error, error::ErrorKind};

const PREFIX: &[u8] = b"kv_";
/// Minimum number of hexadecimal digits that is treated as a token. A full token has 64, but truncated tokens must be
/// redacted too.
const DIGITS_MIN: usize = 16;
const HIDDEN: &[u8] = b"<hidden>";

/// Returns `text` with the digits of every user token replaced by `<hidden>`.
pub(crate) fn redact(text: &[u8]) -> Cow<'_, [u8]> {
    let mut shown = Vec::new();
    let mut rest = text;
    while let Some((before, behind)) = split_at_token(rest) {
        shown.extend_from_slice(before);
        shown.extend_from_slice(HIDDEN);
        rest = behind;
    }
    if shown.is_empty() { Cow::Borrowed(text) } else { Cow::Owned([&shown, rest].concat()) }
}

/// Finds the first user token in `text` and returns the text before and after its digits.
fn split_at_token(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let prefixes = text.windows(PREFIX.len()).enumerate().filter(|(_, found)| found.eq_ignore_ascii_case(PREFIX));
    prefixes.map(|(at, _)| text.split_at(at + PREFIX.len())).find_map(|(before, rest)| {
        let digits = rest.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
        (digits >= DIGITS_MIN).then(|| (before, &rest[digits..]))
    })
}

/// Redacts user tokens from a command-line error, or returns the error unchanged if it contains none. This also covers
/// the help output, which shows the values of environment variables.
pub(crate) fn without_tokens(error: Error) -> Error {
    let text = error.to_string();
    let Cow::Owned(shown) = redact(text.as_bytes()) else { return error };
    let shown = String::from_utf8_lossy(&shown);
    let advice = "an argument or a variable holds a user's token, and kv-server takes none; remove it";
    Error::raw(ErrorKind::InvalidValue, format!("{advice}\n\n{}", shown.trim_start_matches("error: ")))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn tokens_are_hidden_and_other_words_stay() {
        let digits = "0123456789abcdef".repeat(4);
        let text = format!("kv_kv_{digits}, `KV_{}` kv_added_total kv_", &digits[..20]);
        assert_eq!(redact(text.as_bytes()), &b"kv_kv_<hidden>, `KV_<hidden>` kv_added_total kv_"[..]);
        assert_matches!(redact(digits.as_bytes()), Cow::Borrowed(_));
    }
}
