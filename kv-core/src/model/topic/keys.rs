//! The names of topics and groups, and the keys of a partition.

use std::fmt;

use bytes::Bytes;

use crate::model::{error::Error, types::Key};

/// The beginning of the keys of all topics.
pub const TOPICS: &str = "topics/";
/// Most partitions of a topic, so that one transaction creates them all.
pub const PARTITIONS_MAX: u32 = 64;
const NAME_BYTES_MAX: usize = 128;
const HEAD: &[u8] = b"head";
const OFFSET_DIGITS: usize = 20;

/// The name of a topic or a group: 1 to 128 letters, digits, dots, dashes and underscores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(Bytes);

impl Name {
    /// Checks a name.
    ///
    /// # Errors
    /// `Invalid` if it is none.
    pub fn new(name: impl Into<Bytes>) -> Result<Self, Error> {
        let name = name.into();
        if is_name(&name) {
            return Ok(Self(name));
        }
        Err(Error::invalid(format!(
            "\"{}\" is no name for a topic or a group; use 1 to {NAME_BYTES_MAX} of A-Z, a-z, 0-9, '.', '_' and '-'",
            name[..name.len().min(64)].escape_ascii()
        )))
    }

    /// Its text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("a name is ASCII")
    }
}

impl From<Name> for Bytes {
    fn from(name: Name) -> Self {
        name.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// No URL can have `.` or `..` as a part of its path.
fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"." | b"..")
        && (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

/// One partition of a topic, by the key of its head.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition(Key);

impl Partition {
    /// The partition with this number, from 0.
    ///
    /// # Errors
    /// `Invalid` if no topic has so many.
    pub fn new(topic: &Name, number: u32) -> Result<Self, Error> {
        if number >= PARTITIONS_MAX {
            return Err(Error::invalid(format!("a topic has at most {PARTITIONS_MAX} partitions, counted from 0")));
        }
        let digits = [number / 10, number % 10].map(|digit| b'0' + digit as u8);
        let digits = &digits[usize::from(number < 10)..];
        Ok(Self(Key([TOPICS.as_bytes(), &topic.0, b"/{", &topic.0, b"/", digits, b"}", HEAD].concat().into())))
    }

    /// The partition whose head has this key.
    #[must_use]
    pub fn of_head(key: Bytes) -> Option<Self> {
        parse(&key).is_some_and(|(_, _, rest)| rest == HEAD).then_some(Self(Key(key)))
    }

    /// The partition and the offset of the message with this key.
    #[must_use]
    pub fn of_message(key: &[u8]) -> Option<(Self, u64)> {
        let (_, _, rest) = parse(key)?;
        let digits = rest.strip_prefix(b"m/").filter(|digits| digits.len() == OFFSET_DIGITS && digits[0] != b'+')?;
        let offset = std::str::from_utf8(digits).ok()?.parse().ok()?;
        Some((Self(Key([&key[..key.len() - rest.len()], HEAD].concat().into())), offset))
    }

    /// Whether this is the key of a group, whose changes have no value.
    #[must_use]
    pub fn is_group(key: &[u8]) -> bool {
        parse(key).is_some_and(|(_, _, rest)| rest.starts_with(b"g/"))
    }

    /// Its topic and its number.
    #[must_use]
    pub fn name(&self) -> (Name, u32) {
        let (topic, number, _) = parse(self.0.as_bytes()).expect("the key was checked");
        (Name(self.0.as_bytes().slice_ref(topic)), number)
    }

    /// The beginning of all its keys.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        &self.0.as_bytes()[..self.0.as_bytes().len() - HEAD.len()]
    }

    /// The key of its head.
    #[must_use]
    pub fn head(&self) -> &Key {
        &self.0
    }

    /// The key of a message.
    #[must_use]
    pub fn message(&self, mut offset: u64) -> Key {
        let (mut digits, mut at) = ([b'0'; OFFSET_DIGITS], OFFSET_DIGITS);
        while offset > 0 {
            at -= 1;
            (digits[at], offset) = (b'0' + (offset % 10) as u8, offset / 10);
        }
        Key([self.prefix(), b"m/", &digits].concat().into())
    }

    /// The key of a group.
    #[must_use]
    pub fn group(&self, group: &Name) -> Key {
        Key([self.prefix(), b"g/", &group.0].concat().into())
    }
}

/// The topic and the partition of a key, and all that follows its hash tag.
fn parse(key: &[u8]) -> Option<(&[u8], u32, &[u8])> {
    let rest = key.strip_prefix(TOPICS.as_bytes())?;
    let (topic, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'/')?);
    let (number, rest) = match rest.strip_prefix(b"/{")?.strip_prefix(topic)? {
        [b'/', ones @ b'0'..=b'9', b'}', rest @ ..] => (ones - b'0', rest),
        [b'/', tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'}', rest @ ..] => (10 * (tens - b'0') + (ones - b'0'), rest),
        _ => return None,
    };
    (is_name(topic) && u32::from(number) < PARTITIONS_MAX).then_some((topic, number.into(), rest))
}
