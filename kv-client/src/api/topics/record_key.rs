//! Recognizes the keys in which a topic is stored.

use bytes::Bytes;
use kv_core::topic::{KeyKind, Name, Partition, TOPICS};

use super::lifecycle::{SETTINGS, parse_settings};

/// What one of a topic's keys stores: either the topic's settings, or a record of one partition, such as a message.
#[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "only imports read the fields"))]
pub(crate) enum TopicKey {
    Settings,
    OfPartition(Partition, KeyKind),
}

impl TopicKey {
    /// Returns the topic that an entry belongs to and the key's role in it, or `None` if it isn't a topic key.
    /// Applications may store their own keys under `topics/`.
    pub(crate) fn of(key: &[u8], value: &[u8]) -> Option<(Name, Self)> {
        // Parse the key as bytes, because a deduplication id in it can contain arbitrary bytes.
        let mut parts = key.strip_prefix(TOPICS.as_bytes())?.splitn(2, |byte| *byte == b'/');
        let name = Name::new(Bytes::copy_from_slice(parts.next()?)).ok()?;
        if parts.next()? == SETTINGS.as_bytes() {
            return parse_settings(&name, value).map(|_| (name, Self::Settings));
        }

        let (partition, kind) = Partition::of_key(key)?;
        Some((name, Self::OfPartition(partition, kind)))
    }
}
