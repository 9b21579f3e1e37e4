//! WebSocket authentication tickets: the keys under which they are stored, and the permissions stored in those keys.
//!
//! The cluster only stores a ticket's hash, so neither a backup nor read access to `tickets/` reveals the ticket.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kv_core::{
    codec::hex,
    range::KeyRange,
    topic::{Name, TOPICS},
    users::check_new_prefix,
};
use ring::{
    digest::{SHA256, digest},
    rand::{SecureRandom, SystemRandom},
};
use serde::{Deserialize, Serialize};

/// The key prefix under which all tickets are stored.
pub const TICKETS: &str = "tickets/";
/// Maximum size in bytes of a WebSocket ticket's permissions, encoded as JSON. The limit bounds memory usage, because
/// the server keeps the permissions of every open socket.
pub const RIGHTS_BYTES_MAX: usize = 8 * 1024;
/// The allowed length of a ticket in bytes. The minimum, 43, is the length of 256 bits in base64.
const TICKET_BYTES: RangeInclusive<usize> = 43..=128;
const USER_BYTES: RangeInclusive<usize> = 1..=128;

/// The permissions granted by a WebSocket authentication ticket. A field that is omitted from the JSON grants nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rights {
    /// The application's name for the ticket holder. It is used as the key of every message that the holder publishes.
    pub user: String,
    /// Whether the ticket allows every call, as is intended for backend services.
    pub all: bool,
    /// The topics that the holder may subscribe to. A trailing `*` matches any suffix.
    pub subscribe: Vec<String>,
    /// The topics that the holder may publish to. A trailing `*` matches any suffix.
    pub publish: Vec<String>,
    /// The key prefixes that the holder may read.
    pub read: Vec<String>,
    /// The key prefixes that the holder may write.
    pub write: Vec<String>,
    /// Individual keys that the holder may read. Omitted from the JSON when empty.
    #[serde(alias = "readKeys", skip_serializing_if = "Vec::is_empty")]
    pub read_keys: Vec<String>,
    /// Individual keys that the holder may write.
    #[serde(alias = "writeKeys", skip_serializing_if = "Vec::is_empty")]
    pub write_keys: Vec<String>,
    /// The prefixes in `read` and `write` that deliberately end in a letter or digit. This field grants nothing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unterminated: Vec<String>,
}

impl Rights {
    /// Validates the permissions. The error message explains what to change.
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
            return Err(format!("{prefix:?} is already a key prefix, in which `*` is not a wildcard; remove the `*`"));
        }
        if let Some(prefix) = prefixes.find(|prefix| is_reserved(prefix)) {
            return Err(format!("the prefix {prefix:?} overlaps {TOPICS} or {TICKETS}; name a prefix of other keys"));
        }
        if let Some(key) = keys.find(|key| key.is_empty() || key.starts_with(TOPICS) || key.starts_with(TICKETS)) {
            return Err(format!("the key {key:?} is empty, or is under {TOPICS} or {TICKETS}; name another key"));
        }
        Ok(())
    }

    /// Checks that no prefix opens its neighbours. Unlike [`Rights::check`], this only applies to a ticket that is being
    /// issued, so that stored tickets keep their meaning.
    pub fn check_new_prefixes(&self) -> Result<(), String> {
        let advice = "grant a single key instead, or list the prefix as `unterminated` if that is intended";
        let mut prefixes = self.read.iter().chain(&self.write);
        prefixes
            .try_for_each(|prefix| check_new_prefix(prefix.as_bytes(), &self.unterminated))
            .map_err(|mistake| format!("{mistake}, {advice}"))
    }

    /// Returns whether the holder may subscribe to `topic` and read its history.
    #[must_use]
    pub fn may_subscribe(&self, topic: &str) -> bool {
        self.all || matches(&self.subscribe, topic)
    }

    /// Returns whether the holder may publish to `topic`.
    #[must_use]
    pub fn may_publish(&self, topic: &str) -> bool {
        self.all || matches(&self.publish, topic)
    }

    /// Returns whether the holder may read every key in `range`.
    #[must_use]
    pub fn may_read(&self, range: &KeyRange) -> bool {
        let is_named = range.is_single() && self.read_keys.iter().any(|key| range.from == key.as_bytes());
        self.all || is_named || self.read.iter().any(|prefix| range.is_within(prefix.as_bytes()))
    }

    /// Returns whether the holder may write `key`.
    #[must_use]
    pub fn may_write(&self, key: &[u8]) -> bool {
        let is_named = self.write_keys.iter().any(|named| named.as_bytes() == key);
        self.all || is_named || self.write.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }
}

fn is_pattern(pattern: &str) -> bool {
    let name = pattern.trim_suffix('*');
    pattern == "*" || Name::new(Bytes::copy_from_slice(name.as_bytes())).is_ok()
}

fn matches(patterns: &[String], topic: &str) -> bool {
    patterns.iter().any(|pattern| pattern.strip_suffix('*').map_or(pattern == topic, |start| topic.starts_with(start)))
}

/// Returns whether `prefix` overlaps the key ranges in which topics or WebSocket tickets are stored. Direct access to
/// those keys would let a ticket holder bypass the ticket's other restrictions.
fn is_reserved(prefix: &str) -> bool {
    [TOPICS, TICKETS].iter().any(|reserved| reserved.starts_with(prefix) || prefix.starts_with(reserved))
}

/// Generates a new ticket: 256 random bits, encoded as hexadecimal.
#[must_use]
pub fn generate() -> String {
    let mut bits = [0; 32];
    SystemRandom::new().fill(&mut bits).expect("the operating system has random numbers");
    hex(&bits)
}

/// Returns the key that stores a ticket's permissions, which is derived from the ticket's SHA-256 hash. Fails if the
/// ticket has an invalid length, with an error that doesn't include the ticket.
pub fn key_of(ticket: &str) -> Result<String, String> {
    if !TICKET_BYTES.contains(&ticket.len()) {
        return Err("a ticket has 43 to 128 characters; give its whole text".to_owned());
    }
    Ok(TICKETS.to_owned() + &hex(digest(&SHA256, ticket.as_bytes()).as_ref()))
}

/// Returns whether `key` has the form that [`key_of`] produces.
#[must_use]
pub fn is_key(key: &[u8]) -> bool {
    key.strip_prefix(TICKETS.as_bytes()).is_some_and(|hash| hash.len() == 64 && hash.iter().all(u8::is_ascii_hexdigit))
}
