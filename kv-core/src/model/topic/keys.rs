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
/// Each number in a key has so many digits, so that keys are in the order of their numbers.
const DIGITS: usize = 20;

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

/// The role of a key in its partition. The [module](super) has a table of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// The head.
    Head,
    /// The message with this offset.
    Message(u64),
    /// A group.
    Group,
    /// The further options and counts.
    Extra,
    /// A timer, or an entry of a return queue.
    Slot(Slot),
    /// The pin of the message with this offset.
    Pin(u64),
    /// A deduplication id.
    Id,
    /// The reasons of a group's dead messages.
    Reasons,
    /// The key that keeps the shard's time running.
    Clock,
    /// The index of the pages.
    Index,
    /// The page of stored offsets with this number.
    Page(u64),
}

/// The place in which a delayed message or a retry waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// A timer.
    Timer {
        /// Timers with one deadline fire in the order of their numbers.
        number: u64,
        /// The bytes of its message, so that a leader can bound an expiry without reading values. A retry has 0.
        bytes: u64,
    },
    /// An entry of a return queue.
    Return {
        /// The id of the group.
        group_id: u64,
        /// Its place in the queue.
        position: u64,
    },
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

    /// The partition and the role of a key.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Option<(Self, KeyKind)> {
        let (_, _, rest) = parse(key)?;
        let kind = kind_of(rest)?;
        let head = [&key[..key.len() - rest.len()], HEAD].concat();
        Some((Self(Key(head.into())), kind))
    }

    /// The partition and the offset of the message with this key.
    #[must_use]
    pub fn of_message(key: &[u8]) -> Option<(Self, u64)> {
        let (partition, KeyKind::Message(offset)) = Self::of_key(key)? else { return None };
        Some((partition, offset))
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
    pub fn message(&self, offset: u64) -> Key {
        self.key(b"m/", &digits(offset))
    }

    /// The key of a group.
    #[must_use]
    pub fn group(&self, group: &Name) -> Key {
        self.key(b"g/", &group.0)
    }

    /// The key of its further options and counts.
    #[must_use]
    pub fn extra(&self) -> Key {
        self.key(b"extra", b"")
    }

    /// The key of a timer, or of an entry of a return queue.
    #[must_use]
    pub fn slot(&self, slot: Slot) -> Key {
        match slot {
            Slot::Timer { number, bytes } => self.key(b"t/", &[&digits(number)[..], b"-", &digits(bytes)].concat()),
            Slot::Return { group_id, position } => {
                self.key(b"q/", &[&digits(group_id)[..], b"/", &digits(position)].concat())
            }
        }
    }

    /// The beginnings of the keys of its timers, and of its return queues. A retry passes them in this order.
    #[must_use]
    pub fn slot_prefixes(&self) -> [Key; 2] {
        [self.key(b"t/", b""), self.key(b"q/", b"")]
    }

    /// The key of a message's pin.
    #[must_use]
    pub fn pin(&self, offset: u64) -> Key {
        self.key(b"p/", &digits(offset))
    }

    /// The key of the reasons of a group's dead messages.
    #[must_use]
    pub fn reasons(&self, group: &Name) -> Key {
        self.key(b"f/", &group.0)
    }

    /// The key of the index of its pages.
    #[must_use]
    pub fn index(&self) -> Key {
        self.key(b"index", b"")
    }

    /// The key of a page of stored offsets.
    #[must_use]
    pub fn page(&self, number: u64) -> Key {
        self.key(b"s/", &digits(number))
    }

    pub(crate) fn id(&self, id: &[u8]) -> Key {
        self.key(b"i/", id)
    }

    pub(crate) fn clock(&self) -> Key {
        self.key(b"clock", b"")
    }

    fn key(&self, kind: &[u8], rest: &[u8]) -> Key {
        Key([self.prefix(), kind, rest].concat().into())
    }
}

/// The role of a key, from all that follows its hash tag.
fn kind_of(rest: &[u8]) -> Option<KeyKind> {
    Some(match rest {
        HEAD => KeyKind::Head,
        b"extra" => KeyKind::Extra,
        b"clock" => KeyKind::Clock,
        b"index" => KeyKind::Index,
        [b's', b'/', number @ ..] => KeyKind::Page(number_of(number)?),
        [b'm', b'/', offset @ ..] => KeyKind::Message(number_of(offset)?),
        [b'p', b'/', offset @ ..] => KeyKind::Pin(number_of(offset)?),
        [b'g', b'/', ..] => KeyKind::Group,
        [b'f', b'/', ..] => KeyKind::Reasons,
        [b'i', b'/', ..] => KeyKind::Id,
        [b't', b'/', numbers @ ..] => {
            let (number, bytes) = numbers_of(numbers, b"-")?;
            KeyKind::Slot(Slot::Timer { number, bytes })
        }
        [b'q', b'/', numbers @ ..] => {
            let (group_id, position) = numbers_of(numbers, b"/")?;
            KeyKind::Slot(Slot::Return { group_id, position })
        }
        _ => return None,
    })
}

fn digits(mut number: u64) -> [u8; DIGITS] {
    let mut digits = [b'0'; DIGITS];
    let mut at = DIGITS;
    while number > 0 {
        at -= 1;
        digits[at] = b'0' + (number % 10) as u8;
        number /= 10;
    }
    digits
}

fn number_of(digits: &[u8]) -> Option<u64> {
    // `parse` accepts a sign, which would give one number two keys.
    if digits.len() != DIGITS || digits[0] == b'+' {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn numbers_of(text: &[u8], separator: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = text.split_at_checked(DIGITS)?;
    number_of(first).zip(number_of(rest.strip_prefix(separator)?))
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
