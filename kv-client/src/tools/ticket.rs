//! The tickets of WebSockets: their keys, and the rights that are stored there.
//!
//! The cluster stores only a ticket's hash, so neither a backup nor a reader of `tickets/` learns a ticket.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kv_core::{
    range::KeyRange,
    topic::{Name, TOPICS},
};
use ring::{
    digest::{SHA256, digest},
    rand::{SecureRandom, SystemRandom},
};
use serde::{Deserialize, Serialize};

/// The prefix of all tickets' keys.
pub const TICKETS: &str = "tickets/";
/// The longest JSON of a ticket's rights. A socket server keeps the rights of each socket.
pub const RIGHTS_BYTES_MAX: usize = 8 * 1024;
/// 256 bits take 43 characters in base64.
const TICKET_BYTES: RangeInclusive<usize> = 43..=128;
const USER_BYTES: RangeInclusive<usize> = 1..=128;

/// The rights of a ticket. An absent right allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rights {
    /// The application's name for the holder. It becomes the key of each message that the holder publishes.
    pub user: String,
    /// Whether the ticket is a backend's, and allows every call.
    pub all: bool,
    /// The topics that the holder may read. A final `*` stands for any further characters.
    pub subscribe: Vec<String>,
    /// The topics to which the holder may append.
    pub publish: Vec<String>,
    /// The prefixes of the keys that the holder may read.
    pub read: Vec<String>,
    /// The prefixes of the keys that the holder may write.
    pub write: Vec<String>,
    /// Single keys that the holder may read. Release 0.1.4 refuses a ticket with this field, so an empty one is omitted.
    #[serde(alias = "readKeys", skip_serializing_if = "Vec::is_empty")]
    pub read_keys: Vec<String>,
    /// Single keys that the holder may write.
    #[serde(alias = "writeKeys", skip_serializing_if = "Vec::is_empty")]
    pub write_keys: Vec<String>,
}

impl Rights {
    /// Checks the rights, and says what to change.
    pub fn check(&self) -> Result<(), String> {
        if !USER_BYTES.contains(&self.user.len()) || self.user.contains(char::is_control) {
            return Err("a ticket needs a `user` of 1 to 128 bytes, without control characters".to_owned());
        }

        let mut topics = self.subscribe.iter().chain(&self.publish);
        let mut prefixes = self.read.iter().chain(&self.write);
        let mut keys = self.read_keys.iter().chain(&self.write_keys);
        if self.all && topics.next().or(prefixes.next()).or(keys.next()).is_some() {
            return Err(
                "`all` allows everything, and other rights don't narrow it; leave out one or the other".to_owned()
            );
        }
        if let Some(pattern) = topics.find(|pattern| !is_pattern(pattern)) {
            return Err(format!(
                "{pattern:?} names no topics; write a name such as room.7, or a prefix such as room.*"
            ));
        }
        if let Some(prefix) = prefixes.clone().find(|prefix| prefix.ends_with('*')) {
            return Err(format!("{prefix:?} is a prefix of keys already, in which `*` is no wildcard; leave that out"));
        }
        if let Some(prefix) = prefixes.find(|prefix| is_reserved(prefix)) {
            return Err(format!("the prefix {prefix:?} overlaps {TOPICS} or {TICKETS}; name a prefix of other keys"));
        }
        if let Some(key) = keys.find(|key| key.is_empty() || key.starts_with(TOPICS) || key.starts_with(TICKETS)) {
            return Err(format!("the key {key:?} is empty, or lies below {TOPICS} or {TICKETS}; name another key"));
        }
        Ok(())
    }

    /// Whether the holder may subscribe to this topic, and read its history.
    #[must_use]
    pub fn may_subscribe(&self, topic: &str) -> bool {
        self.all || matches(&self.subscribe, topic)
    }

    /// Whether the holder may publish to this topic.
    #[must_use]
    pub fn may_publish(&self, topic: &str) -> bool {
        self.all || matches(&self.publish, topic)
    }

    /// Whether the holder may read all keys of this range.
    #[must_use]
    pub fn may_read(&self, range: &KeyRange) -> bool {
        let is_named = range.is_single() && self.read_keys.iter().any(|key| range.from == key.as_bytes());
        self.all || is_named || self.read.iter().any(|prefix| range.is_within(prefix.as_bytes()))
    }

    /// Whether the holder may write this key.
    #[must_use]
    pub fn may_write(&self, key: &[u8]) -> bool {
        let is_named = self.write_keys.iter().any(|named| named.as_bytes() == key);
        self.all || is_named || self.write.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }
}

fn is_pattern(pattern: &str) -> bool {
    let name = pattern.strip_suffix('*').unwrap_or(pattern);
    pattern == "*" || Name::new(Bytes::copy_from_slice(name.as_bytes())).is_ok()
}

fn matches(patterns: &[String], topic: &str) -> bool {
    patterns.iter().any(|pattern| pattern.strip_suffix('*').map_or(pattern == topic, |start| topic.starts_with(start)))
}

/// Raw access to these keys would bypass the other rights.
fn is_reserved(prefix: &str) -> bool {
    [TOPICS, TICKETS].iter().any(|reserved| reserved.starts_with(prefix) || prefix.starts_with(reserved))
}

/// A new ticket: 256 random bits, as hexadecimal digits.
#[must_use]
pub fn generate() -> String {
    let mut bits = [0; 32];
    SystemRandom::new().fill(&mut bits).expect("the operating system has random numbers");
    hex(&bits)
}

/// The key that stores the rights of a ticket. The error does not quote the ticket.
pub fn key_of(ticket: &str) -> Result<String, String> {
    if !TICKET_BYTES.contains(&ticket.len()) {
        return Err("a ticket has 43 to 128 characters; give its whole text".to_owned());
    }
    Ok(TICKETS.to_owned() + &hex(digest(&SHA256, ticket.as_bytes()).as_ref()))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
