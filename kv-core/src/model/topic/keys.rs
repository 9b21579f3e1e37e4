//! Topic and consumer group names, and the key layout of a topic partition.

use std::fmt;

use bytes::Bytes;

use crate::model::{error::Error, types::Key};

/// The key prefix shared by all topics.
pub const TOPICS: &str = "topics/";
/// Maximum number of partitions per topic, small enough that a single transaction can create them all.
pub const PARTITIONS_MAX: u32 = 64;
const NAME_BYTES_MAX: usize = 128;
const HEAD: &[u8] = b"head";
/// Numbers in keys are zero-padded to this many digits, so that the keys sort in numeric order.
const DIGITS: usize = 20;

/// The name of a topic or consumer group: 1 to 128 ASCII letters, digits, dots, dashes and underscores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(Bytes);

impl Name {
    /// Validates a topic or consumer group name.
    ///
    /// # Errors
    /// Returns `Invalid` if `name` is not a valid name.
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

    /// Returns the name as a string.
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

/// Checks whether `name` is a valid topic or group name. `.` and `..` are excluded because they can't be used as URL
/// path segments.
fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"." | b"..")
        && (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

/// The kind of record stored under one of a topic partition's keys. See the [module](super) documentation for the key
/// layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// The partition's head record.
    Head,
    /// The message at the given offset.
    Message(u64),
    /// The progress record of a consumer group.
    Group,
    /// The partition's `Extra` record, which holds additional options and counters.
    Extra,
    /// A timer or a return queue entry, which holds a delayed message or a retry.
    Slot(Slot),
    /// The reference count that keeps the message at the given offset from being deleted while retries of it are
    /// waiting.
    Pin(u64),
    /// The result of the first publish with a given deduplication id, which is returned for duplicates.
    Id,
    /// The failure reasons of a consumer group's dead-lettered messages.
    Reasons,
    /// A placeholder key with an empty value and a TTL. Replicas preserve a shard's clock as long as some key is due to
    /// expire, and the topic needs that clock for its delivery deadlines.
    Clock,
    /// The index of the partition's overflow pages, which list the message offsets that don't fit in its head record.
    Index,
    /// The overflow page with the given number, which lists message offsets that don't fit in the partition's head
    /// record.
    Page(u64),
}

/// Identifies the key that holds a waiting delayed message or retry: either a timer, or an entry in a queue of due
/// retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// A timer, whose key expires when the delayed message or retry is due.
    Timer {
        /// The timer's sequence number. Timers with the same deadline fire in this order.
        number: u64,
        /// The size of the delayed message in bytes, or 0 for a retry. The size is part of the timer's key, so that the
        /// leader can limit how much data it expires in one batch without reading any values.
        bytes: u64,
    },
    /// An entry in a consumer group's return queue, which holds the retries that are due.
    Return {
        /// The id of the consumer group that the queued retry belongs to.
        group_id: u64,
        /// The entry's position in its consumer group's queue of due retries.
        position: u64,
    },
}

/// A topic partition, identified by the key of its head record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition(Key);

impl Partition {
    /// Returns partition `number` of `topic`. Partitions are numbered from 0.
    ///
    /// # Errors
    /// Returns `Invalid` if `number` is not below `PARTITIONS_MAX`.
    pub fn new(topic: &Name, number: u32) -> Result<Self, Error> {
        if number >= PARTITIONS_MAX {
            return Err(Error::invalid(format!("a topic has at most {PARTITIONS_MAX} partitions, counted from 0")));
        }
        let digits = [number / 10, number % 10].map(|digit| b'0' + digit as u8);
        let digits = &digits[usize::from(number < 10)..];
        Ok(Self(Key([TOPICS.as_bytes(), &topic.0, b"/{", &topic.0, b"/", digits, b"}", HEAD].concat().into())))
    }

    /// Returns the partition whose head is stored under `key`, or `None` if `key` is not a head key.
    #[must_use]
    pub fn of_head(key: Bytes) -> Option<Self> {
        parse(&key).is_some_and(|(_, _, rest)| rest == HEAD).then_some(Self(Key(key)))
    }

    /// Parses `key` into its partition and the kind of record that it stores. Returns `None` if it is not a partition's
    /// key.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Option<(Self, KeyKind)> {
        let (_, _, rest) = parse(key)?;
        let kind = kind_of(rest)?;
        let head = [&key[..key.len() - rest.len()], HEAD].concat();
        Some((Self(Key(head.into())), kind))
    }

    /// Parses a message key into its partition and offset. Returns `None` for any other key.
    #[must_use]
    pub fn of_message(key: &[u8]) -> Option<(Self, u64)> {
        let (partition, KeyKind::Message(offset)) = Self::of_key(key)? else { return None };
        Some((partition, offset))
    }

    /// Checks whether `key` holds a consumer group's progress record. Watch events for these keys omit the value.
    #[must_use]
    pub fn is_group(key: &[u8]) -> bool {
        parse(key).is_some_and(|(_, _, rest)| rest.starts_with(b"g/"))
    }

    /// Returns the topic name and the partition number.
    #[must_use]
    pub fn name(&self) -> (Name, u32) {
        let (topic, number, _) = parse(self.0.as_bytes()).expect("the key was checked");
        (Name(self.0.as_bytes().slice_ref(topic)), number)
    }

    /// Returns the prefix shared by all of the partition's keys.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        &self.0.as_bytes()[..self.0.as_bytes().len() - HEAD.len()]
    }

    /// Returns the key of the partition's head record.
    #[must_use]
    pub fn head(&self) -> &Key {
        &self.0
    }

    /// Returns the key of the message at `offset`.
    #[must_use]
    pub fn message(&self, offset: u64) -> Key {
        self.key(b"m/", &digits(offset))
    }

    /// Returns the key of a consumer group's progress record.
    #[must_use]
    pub fn group(&self, group: &Name) -> Key {
        self.key(b"g/", &group.0)
    }

    /// Returns the key of the partition's `Extra` record, which holds additional options and counters.
    #[must_use]
    pub fn extra(&self) -> Key {
        self.key(b"extra", b"")
    }

    /// Returns the key of a timer or return queue entry.
    #[must_use]
    pub fn slot(&self, slot: Slot) -> Key {
        match slot {
            Slot::Timer { number, bytes } => self.key(b"t/", &[&digits(number)[..], b"-", &digits(bytes)].concat()),
            Slot::Return { group_id, position } => {
                self.key(b"q/", &[&digits(group_id)[..], b"/", &digits(position)].concat())
            }
        }
    }

    /// Returns the two key prefixes under which the partition's retries wait: first that of the timers, then that of
    /// the queues to which retries move once they are due.
    #[must_use]
    pub fn slot_prefixes(&self) -> [Key; 2] {
        [self.key(b"t/", b""), self.key(b"q/", b"")]
    }

    /// Returns the key of the reference count that keeps the message at `offset` from being deleted while retries of it
    /// are waiting.
    #[must_use]
    pub fn pin(&self, offset: u64) -> Key {
        self.key(b"p/", &digits(offset))
    }

    /// Returns the key that stores the failure reasons of a consumer group's dead-lettered messages.
    #[must_use]
    pub fn reasons(&self, group: &Name) -> Key {
        self.key(b"f/", &group.0)
    }

    /// Returns the key of the record that indexes the partition's overflow pages. These pages list the message offsets
    /// that don't fit in the head record.
    #[must_use]
    pub fn index(&self) -> Key {
        self.key(b"index", b"")
    }

    /// Returns the key of the overflow page with the given number. The page lists message offsets that don't fit in the
    /// partition's head record.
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

/// Determines the kind of a partition key from `rest`, the part after its hash tag.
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
    // `str::parse` accepts a leading `+`, which would let two different keys represent the same number.
    if digits.len() != DIGITS || digits[0] == b'+' {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn numbers_of(text: &[u8], separator: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = text.split_at_checked(DIGITS)?;
    number_of(first).zip(number_of(rest.strip_prefix(separator)?))
}

/// Splits a key into the topic name, the partition number and the part after the hash tag.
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
