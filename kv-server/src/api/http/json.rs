//! JSON encoding of entries. A key or value that isn't valid UTF-8 is base64-encoded, and its field name gets the
//! suffix `64`.

use axum::{
    http::header,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use kv_common::json_bytes::Rule;
use serde::{Serialize, Serializer, ser::SerializeMap};

/// A key-value entry to serialize as JSON, in a listing or a watch event.
pub(super) struct Entry<'a> {
    pub(super) key: &'a [u8],
    /// The key's value. `None` if the key was deleted or expired, or if only keys were requested.
    pub(super) value: Option<&'a [u8]>,
    pub(super) revision: u64,
    pub(super) ttl_ms: Option<u64>,
}

impl Serialize for Entry<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, bytes) in [("key", self.key)].into_iter().chain(self.value.map(|value| ("value", value))) {
            let (name, text) = Rule::Utf8OrBase64.field(name, bytes);
            map.serialize_entry(&name, &text)?;
        }
        map.serialize_entry("revision", &self.revision)?;
        if let Some(ttl_ms) = self.ttl_ms {
            map.serialize_entry("ttl_ms", &ttl_ms)?;
        }
        map.end()
    }
}

/// Serializes a value as one line of JSON, including the trailing newline.
pub(super) fn line(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all names are strings, and a string takes all that is written") + "\n"
}

/// Returns the JSON text before and after an entry's value, so that a large value can be streamed between the two
/// parts.
pub(super) fn split_at_value(entry: Entry<'_>) -> (String, String) {
    const NAME: &str = "\"value\":\"";
    let mut before = line(&Entry { value: Some(&[]), ..entry });
    let behind = before.split_off(before.rfind(NAME).expect("an empty value is text") + NAME.len());
    (before, behind)
}

/// Removes up to `bytes_max` bytes from the front of `text`, without splitting a character, and returns them
/// JSON-escaped. The result can be six times as long, because a control character's escape takes up to six bytes.
pub(super) fn take_escaped(text: &mut Bytes, bytes_max: usize) -> String {
    let first = text[..text.len().min(bytes_max)].utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let quoted = line(&first);
    let bytes = first.len();
    *text = text.slice(bytes..);
    quoted[1..quoted.len() - 2].to_owned()
}

/// Builds a 200 response with `value` as its JSON body.
pub(super) fn response(value: &impl Serialize) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], line(value)).into_response()
}
