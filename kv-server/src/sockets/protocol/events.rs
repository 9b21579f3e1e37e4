//! Encodes stream events as JSON and packs them into notifications.

use kv_client::{
    Event, WatchToken,
    topics::{Position, Received},
};
use serde_json::Value;

use super::{Id, failure::Failure, object::Object};

/// Maximum total size of the events in one notification, in bytes. A single larger event gets a notification of its
/// own.
pub(crate) const NOTIFICATION_BYTES: usize = 16 * 1024;

const HEAD: &str = r#"{"jsonrpc":"2.0","method":"events","params":{"stream":"#;
const MIDDLE: &str = r#","events":["#;
const TAIL: &str = "]}}";

/// Packs events from the front of `events` into one JSON-RPC notification, up to its size limit. Returns the
/// notification and the number of events in it.
pub(crate) fn pack<'a>(stream: &Id, events: impl Iterator<Item = &'a str> + Clone) -> (String, usize) {
    let mut count = 0;
    let mut bytes = 0;
    for event in events.clone() {
        if count > 0 && bytes + event.len() > NOTIFICATION_BYTES {
            break;
        }
        count += 1;
        bytes += event.len() + 1;
    }

    let mut text = String::with_capacity(HEAD.len() + stream.0.len() + MIDDLE.len() + bytes + TAIL.len());
    text.extend([HEAD, &stream.0, MIDDLE]);
    for (number, event) in events.take(count).enumerate() {
        if number > 0 {
            text.push(',');
        }
        text.push_str(event);
    }
    text.push_str(TAIL);
    (text, count)
}

/// Encodes a topic event as JSON, including the position from which to resume the subscription after that event.
pub(crate) fn of_topic(received: &Received, position: &Position) -> Box<str> {
    let (name, fields) = match received {
        Received::Message(message) => ("message", Object::of_message(message)),
        Received::Dropped { partition, count } => {
            ("dropped", Object::default().with("partition", *partition).decimal("count", *count))
        }
    };
    text(name, fields.with("position", position.to_string()))
}

/// Encodes a watch event as JSON, including the token from which to resume after it.
pub(crate) fn of_watch(event: &Event, token: &WatchToken, keys_only: bool) -> Box<str> {
    let gone = |key: &[u8], revision| Object::default().bytes("key", Some(key)).decimal("revision", revision);
    let (name, fields) = match event {
        Event::Put(entry) => ("put", Object::of_entry(entry, keys_only)),
        Event::Exists(entry) => ("exists", Object::of_entry(entry, keys_only)),
        Event::Delete { key, revision } => ("delete", gone(key, revision.0)),
        Event::Expired { key, revision } => ("expired", gone(key, revision.0)),
        Event::HistoryLost => ("history_lost", Object::default()),
        Event::Synced => ("synced", Object::default()),
        Event::CatchingUp => ("catching_up", Object::default()),
        Event::CaughtUp => ("caught_up", Object::default()),
        _ => ("progress", Object::default()),
    };
    text(name, fields.with("token", token.to_string()))
}

/// Encodes a transient error as a JSON event of a subscription or watch. The stream continues after this event.
pub(crate) fn transient_error(failure: &Failure) -> Box<str> {
    text("trouble", Object::default().with("error", failure.json()))
}

/// Encodes a fatal error as the final JSON event of a subscription or watch.
pub(crate) fn failed(failure: &Failure) -> Box<str> {
    text("failed", Object::default().with("error", failure.json()))
}

fn text(name: &str, fields: Object) -> Box<str> {
    Value::from(fields.with("event", name)).to_string().into()
}
