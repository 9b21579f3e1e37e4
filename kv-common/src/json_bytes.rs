//! Writes keys and values, which are bytes, as JSON strings. Bytes that aren't text are encoded, and the name of their
//! field gets a suffix that identifies the encoding.

use std::borrow::Cow;

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_core::codec::hex;

/// Which bytes an interface writes as text, and how it encodes the others. Each interface documents its rule.
#[derive(Clone, Copy, Debug)]
pub enum Rule {
    /// UTF-8 is text. The rest is base64, with the suffix `64`.
    Utf8OrBase64,
    /// Like `Utf8OrBase64`, but control characters other than whitespace aren't text, since JSON needs up to six bytes
    /// to escape each.
    PlainOrBase64,
    /// UTF-8 is text. The rest is hexadecimal, with the suffix `_hex`.
    Utf8OrHex,
    /// Like `Utf8OrHex`, but no control character is text.
    PrintableOrHex,
}

impl Rule {
    /// Returns the name and the value of the JSON field that holds `bytes`.
    #[must_use]
    pub fn field<'a>(self, name: &'a str, bytes: &'a [u8]) -> (Cow<'a, str>, Cow<'a, str>) {
        let text = str::from_utf8(bytes).ok().filter(|text| match self {
            Self::Utf8OrBase64 | Self::Utf8OrHex => true,
            Self::PlainOrBase64 => bytes.iter().all(|byte| *byte >= b' ' || byte.is_ascii_whitespace()),
            Self::PrintableOrHex => !text.contains(char::is_control),
        });
        match (text, self) {
            (Some(text), _) => (name.into(), text.into()),
            (None, Self::Utf8OrHex | Self::PrintableOrHex) => (format!("{name}_hex").into(), hex(bytes).into()),
            (None, _) => (format!("{name}64").into(), STANDARD.encode(bytes).into()),
        }
    }
}
