//! Keeps users' tokens out of error messages and the log. Messages quote arguments, variables and lines of the
//! configuration file, and a token may have been pasted into any of them.

use std::borrow::Cow;

use clap::{Error, error::ErrorKind};

const PREFIX: &[u8] = b"kv_";
/// A token has 64 hexadecimal digits. So many of them count as one, so that a token that is cut short is hidden too.
const DIGITS_MIN: usize = 16;
const HIDDEN: &[u8] = b"<hidden>";

/// The text without the digits of any token.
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

/// The text before and behind the digits of its first token.
fn split_at_token(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let prefixes = text.windows(PREFIX.len()).enumerate().filter(|(_, found)| found.eq_ignore_ascii_case(PREFIX));
    prefixes.map(|(at, _)| text.split_at(at + PREFIX.len())).find_map(|(before, rest)| {
        let digits = rest.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
        (digits >= DIGITS_MIN).then(|| (before, &rest[digits..]))
    })
}

/// The same error of the command line, unless it shows a token. The help counts too, because it shows variables.
pub(crate) fn without_tokens(error: Error) -> Error {
    let text = error.to_string();
    let Cow::Owned(shown) = redact(text.as_bytes()) else { return error };
    let shown = String::from_utf8_lossy(&shown);
    let advice = "an argument or a variable holds a user's token, and kv-server takes none; remove it";
    Error::raw(ErrorKind::InvalidValue, format!("{advice}\n\n{}", shown.trim_start_matches("error: ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_hidden_and_other_words_stay() {
        let digits = "0123456789abcdef".repeat(4);
        let text = format!("kv_kv_{digits}, `KV_{}` kv_added_total kv_", &digits[..20]);
        assert_eq!(redact(text.as_bytes()), &b"kv_kv_<hidden>, `KV_<hidden>` kv_added_total kv_"[..]);
        assert!(matches!(redact(digits.as_bytes()), Cow::Borrowed(_)));
    }
}
