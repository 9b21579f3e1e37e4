//! A builder for keys that contain untrusted text or integers.
//!
//! Invariant: the encoding never changes, because applications have stored keys in it. `docs/keys.md` specifies it, and
//! the vectors in `tests/key_paths.json` pin it for both Rust and Python.

use std::fmt;

use percent_encoding::percent_decode_str;

use super::{
    error::{Error, ErrorKind, Result},
    keys::{KeyOrKeys, Keys},
};

/// The first parts under which kv stores its own data. This list is part of the encoding, so it can't grow.
const RESERVED_ROOTS: [&str; 3] = ["blobs", "tickets", "topics"];

/// A key that is built from text and integer parts. Use it wherever the client takes a key or a prefix.
///
/// ```
/// use kv_client::KeyPath;
///
/// let orders = KeyPath::new("order").tag("ada");
/// assert_eq!(orders.as_str(), "order/{ada}/");
/// assert_eq!(orders.clone().part(17).as_str(), "order/{ada}/=b17/");
/// assert_eq!(orders.part("a/{b}").as_str(), "order/{ada}/a~2F~7Bb~7D/");
/// ```
///
/// * Parts are escaped, so their content can't add a level to the path, change the key's shard or reach kv's own data.
/// * Different parts give different keys. The integer `17` and the text `"17"` are different parts.
/// * Every part ends with `/`. Used as a prefix, a path therefore matches itself and the paths that extend it, and the
///   path for `ada` never matches the one for `adam`.
/// * Integers sort numerically. Text doesn't sort alphabetically, because keys are compared with their escapes and
///   their final `/`. For example, a scan returns the parts `a-1`, `a.txt` and `a` in that order.
///
/// Building a path never fails. A call fails with `Invalid` if the encoded key is longer than
/// [`KEY_BYTES_MAX`](crate::KEY_BYTES_MAX).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct KeyPath(String);

impl KeyPath {
    /// Starts a path with its first part, usually the name of an application or a kind of data. The part is escaped
    /// like any other, so write `KeyPath::new("shop").part("order")` rather than `KeyPath::new("shop/order")`.
    pub fn new(root: impl AsRef<str>) -> Self {
        let root = root.as_ref();
        if RESERVED_ROOTS.contains(&root) {
            return Self(format!("~{:02X}{}/", root.as_bytes()[0], &root[1..]));
        }
        Self(String::new()).part(root)
    }

    /// Appends a text or an integer.
    pub fn part(mut self, part: impl Into<KeyPart>) -> Self {
        part.into().encode(&mut self.0);
        self.0.push('/');
        self
    }

    /// Appends a text or an integer as a hash tag. All keys with the same tag are stored in the same shard. If a path
    /// has several tags, only the first one selects the shard.
    pub fn tag(mut self, part: impl Into<KeyPart>) -> Self {
        self.0.push('{');
        part.into().encode(&mut self.0);
        self.0.push_str("}/");
        self
    }

    /// Returns the encoded key.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Decodes a key, such as one that a scan returned, into its parts. These include the first part and any tags.
    ///
    /// ```
    /// use kv_client::KeyPath;
    ///
    /// let parts = KeyPath::parts_of("order/{ada}/=b17/")?;
    /// assert_eq!(parts[1].text(), Some("ada"));
    /// assert_eq!(parts[2].integer(), Some(17_u64));
    /// # Ok::<(), kv_client::Error>(())
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if no `KeyPath` encodes to `key`.
    pub fn parts_of(key: impl AsRef<[u8]>) -> Result<Vec<KeyPart>> {
        let key = key.as_ref();
        decode(key).ok_or_else(|| Error::not_applied(ErrorKind::Invalid, "the key is not a KeyPath").with_key(key))
    }
}

/// Decodes a key leniently, then encodes the parts again to reject every spelling but the canonical one.
fn decode(key: &[u8]) -> Option<Vec<KeyPart>> {
    let mut segments = str::from_utf8(key).ok()?.split_terminator('/');
    let root = KeyPart::decode(segments.next()?)?;
    let mut path = KeyPath::new(root.text()?);
    let mut parts = vec![root];

    for segment in segments {
        let tag = segment.strip_circumfix('{', '}');
        let part = KeyPart::decode(tag.unwrap_or(segment))?;
        path = if tag.is_some() { path.tag(part.clone()) } else { path.part(part.clone()) };
        parts.push(part);
    }
    (path.as_ref() == key).then_some(parts)
}

impl AsRef<[u8]> for KeyPath {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl KeyOrKeys for KeyPath {
    fn keys_of(key: Self) -> Keys {
        Keys::key(key)
    }
}

impl KeyOrKeys for &KeyPath {
    fn keys_of(key: Self) -> Keys {
        Keys::key(key)
    }
}

/// One part of a [`KeyPath`]: a text, or an integer of up to 64 bits. Equal integers are the same part, whatever their
/// Rust type.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyPart(Part);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Part {
    Text(String),
    /// An integer from `i64::MIN` to `u64::MAX`.
    Integer(i128),
}

impl KeyPart {
    /// Returns the part's text, or `None` if the part is an integer.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        match &self.0 {
            Part::Text(text) => Some(text),
            Part::Integer(_) => None,
        }
    }

    /// Returns the part's integer, or `None` if the part is a text or doesn't fit in `T`.
    #[must_use]
    pub fn integer<T: TryFrom<i128>>(&self) -> Option<T> {
        match self.0 {
            Part::Text(_) => None,
            Part::Integer(integer) => integer.try_into().ok(),
        }
    }

    fn encode(&self, key: &mut String) {
        match &self.0 {
            Part::Text(text) => encode_text(text, key),
            Part::Integer(integer) => encode_integer(*integer, key),
        }
    }

    fn decode(segment: &str) -> Option<Self> {
        if let Some(sorted) = segment.strip_prefix('=') {
            return match sorted.find('-') {
                Some(sign) => sorted[sign..].parse::<i64>().ok().map(Self::from),
                None => sorted.get(1..)?.parse::<u64>().ok().map(Self::from),
            };
        }
        let escaped = if segment == "~" { String::new() } else { segment.replace('~', "%") };
        Some(percent_decode_str(&escaped).decode_utf8().ok()?.into_owned().into())
    }
}

/// Appends `text`, with each UTF-8 byte of an unsafe character written as `~` and two hex digits. Unlike `%`, the `~`
/// passes through a URL unchanged.
fn encode_text(text: &str, key: &mut String) {
    // Proxies merge adjacent slashes, and kv ignores an empty hash tag.
    if text.is_empty() {
        key.push('~');
    }

    let mut previous = None;
    for character in text.chars() {
        let is_literal = match character {
            'a'..='z' | 'A'..='Z' | '0'..='9' | '-' | '_' | '@' | ':' => true,
            // URL parsers remove the segments `.` and `..`, and shells expand `{1..3}`.
            '.' => previous.is_some_and(|previous| previous != '.'),
            // These ranges are fixed, because Unicode's character classes change between versions.
            '\0'..='\u{a0}' | '\u{2000}'..='\u{206f}' | '\u{3000}' | '\u{feff}' => false,
            _ => true,
        };
        if is_literal {
            key.push(character);
        } else {
            key.extend(character.encode_utf8(&mut [0; 4]).bytes().map(|byte| format!("~{byte:02X}")));
        }
        previous = Some(character);
    }
}

/// Appends `=`, a prefix that makes byte order match numeric order, and the integer in decimal.
fn encode_integer(integer: i128, key: &mut String) {
    let digits = integer.unsigned_abs().to_string();
    let extra_digits = u8::try_from(digits.len() - 1).expect("an integer has at most 20 digits");

    key.push('=');
    if integer < 0 {
        // A larger magnitude must sort first, so both the length and the digits are inverted.
        key.push(char::from(b'Z' - extra_digits));
        key.extend(digits.bytes().map(|digit| char::from(b'9' - digit + b'0')));
        key.push('-');
    } else {
        key.push(char::from(b'a' + extra_digits));
    }
    key.push_str(&digits);
}

impl From<String> for KeyPart {
    fn from(text: String) -> Self {
        Self(Part::Text(text))
    }
}

impl From<&str> for KeyPart {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl<T: Clone + Into<Self>> From<&T> for KeyPart {
    fn from(part: &T) -> Self {
        part.clone().into()
    }
}

macro_rules! integer_parts {
    ($($integer:ty),*) => {$(
        impl From<$integer> for KeyPart {
            fn from(integer: $integer) -> Self {
                Self(Part::Integer(integer as i128))
            }
        }
    )*};
}

integer_parts!(u8, u16, u32, u64, usize, i8, i16, i32, i64, isize);
