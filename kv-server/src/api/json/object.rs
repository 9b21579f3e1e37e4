//! Builds the JSON objects of responses and events.

use kv_client::{
    KeyEntry,
    topic_text::time_ms,
    topics::{Message, Published},
};
use kv_common::{json_bytes::Rule, text::millis};
use serde::Serialize;
use serde_json::{Map, Value};

/// A builder for a JSON object.
#[derive(Default, Serialize)]
pub(crate) struct Object(Map<String, Value>);

impl Object {
    pub(crate) fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0.insert(name.to_owned(), value.into());
        self
    }

    pub(crate) fn optional(self, name: &str, value: Option<impl Into<Value>>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Adds a number as a decimal string, because JavaScript rounds numbers beyond 53 bits.
    pub(crate) fn decimal(self, name: &str, number: u64) -> Self {
        self.with(name, number.to_string())
    }

    /// Adds a field for `bytes`, if given. Plain text is stored as a string under `name`, and anything else as base64
    /// under `name` with the suffix `64`. Text with control characters other than whitespace doesn't count as plain,
    /// since JSON needs up to six bytes to escape each of those.
    pub(crate) fn bytes(self, name: &str, bytes: Option<&[u8]>) -> Self {
        let Some(bytes) = bytes else { return self };
        let (name, text) = Rule::PlainOrBase64.field(name, bytes);
        self.with(&name, text)
    }

    pub(crate) fn of_entry(entry: &KeyEntry, keys_only: bool) -> Self {
        Self::default()
            .bytes("key", Some(&entry.key))
            .bytes("value", (!keys_only).then_some(&entry.value))
            .decimal("revision", entry.revision.0)
            .optional("ttl_ms", entry.ttl.map(millis))
    }

    pub(crate) fn of_message(message: &Message) -> Self {
        Self::default()
            .with("partition", message.partition)
            .decimal("offset", message.offset)
            .bytes("key", message.key.as_deref())
            .bytes("value", Some(&message.value))
            .optional("time_ms", time_ms(message.time))
    }

    pub(crate) fn of_published(published: &Published) -> Self {
        Self::default()
            .with("partition", published.partition)
            .decimal("offset", published.offset)
            .with("duplicate", published.is_duplicate)
            .with("delayed", published.is_delayed)
    }
}

impl From<Object> for Value {
    fn from(object: Object) -> Self {
        Self::Object(object.0)
    }
}
