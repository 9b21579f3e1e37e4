//! The JSON representation of a key-value entry, as written by `export` and read by `import` and `txn`.
//!
//! A key is given in one of three fields: `key` as text, `key64` as base64, or `key_hex` as the hexadecimal that
//! `-o json` prints. Values have the same three forms. Unknown fields are rejected, so that a misspelt `ttl_ms` does
//! not silently make a key permanent.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use kv_client::{KeyEntry, console::millis};
use kv_common::json_bytes::Rule;
use kv_core::types::Ttl;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::output::shown;

/// The raw fields of a JSON entry in the input of `kv import` or `kv txn`. A `null` field is treated as missing.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key")]
pub(crate) struct Record {
    /// The operation to perform, such as `put` or `get`. Valid only in `kv txn`.
    pub(crate) op: Option<String>,
    /// Whether a put keeps the key's existing time to live. Only `kv txn` supports this field, and clears it after
    /// reading it. If it is still `true`, `Record::ttl` returns an error.
    pub(crate) keep_ttl: Option<bool>,
    /// The amount to add to a counter. Only the `incr` operation of `kv txn` supports this field, and clears it after
    /// reading it. If it is still set, `Record::ttl` returns an error.
    pub(crate) by: Option<Value>,
    /// The counter's lower bound. Like `by`, it is only valid in the `incr` operation of `kv txn`.
    pub(crate) at_least: Option<Value>,
    /// The counter's upper bound. Like `by`, it is only valid in the `incr` operation of `kv txn`.
    pub(crate) at_most: Option<Value>,
    key: Option<Value>,
    key64: Option<Value>,
    key_hex: Option<Value>,
    value: Option<Value>,
    value64: Option<Value>,
    value_hex: Option<Value>,
    ttl_ms: Option<Value>,
    revision: Option<Value>,
    /// The `age_ms` field that `kv get -o json` prints. It is accepted and ignored, so that this output can be used as
    /// input.
    #[serde(rename = "age_ms")]
    _age_ms: Option<Value>,
}

impl Record {
    /// Takes and decodes the record's key. Fails if the key is missing, malformed or given in more than one form.
    pub(crate) fn key(&mut self) -> Result<Vec<u8>, String> {
        let key = bytes("key", [self.key.take(), self.key64.take(), self.key_hex.take()])?;
        key.ok_or_else(|| "the key is missing; write \"key\" or \"key64\"".to_owned())
    }

    /// Takes and decodes the record's value, if it has one.
    pub(crate) fn value(&mut self) -> Result<Option<Vec<u8>>, String> {
        bytes("value", [self.value.take(), self.value64.take(), self.value_hex.take()])
    }

    /// Parses the record's time to live, if it has one. Fails if the value is invalid, or if the record still has
    /// a field that only `kv txn` accepts, such as `keep_ttl` or `by`.
    pub(crate) fn ttl(&self) -> Result<Option<Duration>, String> {
        if self.keep_ttl == Some(true) {
            return Err("\"keep_ttl\" belongs to a put of `kv txn`".to_owned());
        }
        for (name, field) in [("by", &self.by), ("at_least", &self.at_least), ("at_most", &self.at_most)] {
            if field.is_some() {
                return Err(format!("\"{name}\" belongs to an incr of `kv txn`"));
            }
        }
        let Some(millis) = number("ttl_ms", self.ttl_ms.as_ref())? else { return Ok(None) };
        Ttl::from_millis(millis).map(|_| Some(Duration::from_millis(millis))).map_err(|error| {
            format!("\"ttl_ms\" is {millis}: {}; omit the field for a key that never expires", error.message())
        })
    }

    /// Parses the record's revision, if it has one.
    pub(crate) fn revision(&self) -> Result<Option<u64>, String> {
        number("revision", self.revision.as_ref())
    }
}

/// The error message for a JSON entry that has no value.
pub(crate) const NO_VALUE: &str = "the value is missing; write \"value\" or \"value64\", and \"\" for an empty one";

/// The error message for importing an incomplete export. A failed export ends with a marker line, which
/// triggers this error.
pub(crate) const INCOMPLETE: &str = "the export failed here, so it is incomplete; export again, and import all of it";

const FROM_CONSUL: &str = "this looks like an entry from Consul, whose values are base64; convert the output of \
    `consul kv export` with `jq '.[] | {key, value64: .value}'`";

/// Converts an entry to the JSON object that `kv export` prints for it.
pub(crate) fn of_entry(entry: &KeyEntry) -> Value {
    let mut object = json!({});
    for (name, bytes) in [("key", &entry.key), ("value", &entry.value)] {
        let (name, text) = Rule::Utf8OrBase64.field(name, bytes);
        object[&*name] = json!(text);
    }
    if let Some(ttl) = entry.ttl {
        // A key that is about to expire reports 0 ms, which an import would reject as a time to live.
        object["ttl_ms"] = json!(millis(ttl).max(1));
    }
    object
}

/// Formats a JSON parse error as a user-facing message that includes the column but not the line.
pub(crate) fn cause(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let cause = text.rsplit_once(" at line ").map_or(&*text, |(cause, _)| cause);
    let cause = match cause.split_once(", expected one of") {
        // Explain this marker. A user who mistook it for a typo would delete the line and import a partial snapshot.
        Some(("unknown field `incomplete`", _)) => INCOMPLETE.to_owned(),
        // A user who only removed the field would store the base64 text instead of the values.
        Some(("unknown field `flags`" | "unknown field `LockIndex`", _)) => FROM_CONSUL.to_owned(),
        Some((unknown, _)) => format!("{unknown}; an entry has key or key64, value or value64, and ttl_ms"),
        None if error.is_eof() => "the JSON ends too early".to_owned(),
        None if cause == "expected value" => "this is not a JSON value; put text in double quotes".to_owned(),
        None => cause.to_owned(),
    };
    format!("column {}: {}", error.column(), shown(cause.as_bytes()))
}

fn bytes(name: &str, fields: [Option<Value>; 3]) -> Result<Option<Vec<u8>>, String> {
    let mut given = ["", "64", "_hex"].into_iter().zip(fields).filter_map(|(suffix, field)| Some((suffix, field?)));
    let Some((suffix, field)) = given.next() else { return Ok(None) };
    if let Some((other, _)) = given.next() {
        return Err(format!("there are both \"{name}{suffix}\" and \"{name}{other}\"; keep one"));
    }
    let Value::String(text) = field else {
        return Err(format!("\"{name}{suffix}\" is not a string; keys and values are bytes, so put it in quotes"));
    };
    match suffix {
        "" => Ok(Some(text.into_bytes())),
        "64" => {
            from_base64(&text).map(Some).ok_or_else(|| format!("\"{name}64\" is no base64; text belongs in \"{name}\""))
        }
        _ => from_hex(&text).map(Some).ok_or_else(|| format!("\"{name}_hex\" must be pairs of hexadecimal digits")),
    }
}

/// Decodes base64 in the standard or URL-safe alphabet, with or without padding. Allows the line breaks that the
/// `base64` tool inserts.
fn from_base64(text: &str) -> Option<Vec<u8>> {
    let decode = |plain: &str| STANDARD_NO_PAD.decode(plain.trim_end_matches('=')).ok();
    // Try the standard form first, since exports use it and it needs no copying.
    decode(text).or_else(|| decode(&text.replace(['\n', '\r'], "").replace('-', "+").replace('_', "/")))
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?)).collect()
}

/// Parses an optional JSON field as a non-negative integer. Besides `5`, accepts `5.0` from tools that have only
/// floats, and `"5"` from tools that quote numbers to avoid rounding.
fn number(name: &str, field: Option<&Value>) -> Result<Option<u64>, String> {
    const EXACT_MAX: f64 = (1_u64 << 53) as f64;
    let Some(field) = field else { return Ok(None) };
    let float = || field.as_f64().filter(|is| is.fract() == 0.0 && (0.0..EXACT_MAX).contains(is)).map(|is| is as u64);
    let number = field.as_u64().or_else(float).or_else(|| field.as_str()?.parse().ok());
    number.map(Some).ok_or_else(|| format!("\"{name}\" is not a non-negative whole number; write only its digits"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(text: &str) -> Record {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn bytes_and_numbers_are_read_in_all_their_forms() {
        for field in
            [r#""key64":"+/8=""#, r#""key64":"-_8""#, r#""key64":"+/\n8=\n""#, r#""key_hex":"FBff","key":null"#]
        {
            assert_eq!(record(&format!("{{{field}}}")).key(), Ok(vec![0xfb, 0xff]), "{field}");
        }
        for number in ["1500", "1500.0", "1.5e3", "\"1500\""] {
            assert_eq!(record(&format!("{{\"ttl_ms\":{number}}}")).ttl(), Ok(Some(Duration::from_millis(1_500))));
        }
        for wrong in ["0", "-1", "1.5", "\"30s\"", "true", "1e30"] {
            assert!(record(&format!("{{\"ttl_ms\":{wrong}}}")).ttl().unwrap_err().contains("ttl_ms"), "{wrong}");
        }
        for wrong in
            [r#""key64":"a b""#, r#""key_hex":"abc""#, r#""key_hex":"+1""#, r#""key":1"#, r#""key":"a","key64":"YQ""#]
        {
            assert!(record(&format!("{{{wrong}}}")).key().is_err(), "{wrong}");
        }
    }
}
