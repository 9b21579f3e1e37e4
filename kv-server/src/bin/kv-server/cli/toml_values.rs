//! Deserializers that parse configuration file values as leniently as flag values.

use kv_common::text::NotSize;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error},
};
use toml::Value;

use super::flag_values;

/// Deserializes a number with or without quotes, because programs that generate configuration files often quote
/// everything.
pub(super) fn optionally_quoted<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let value = unquoted(Value::deserialize(deserializer)?);
    value.try_into().map(Some).map_err(|error: toml::de::Error| D::Error::custom(error.message()))
}

/// Deserializes a size: a number of bytes with or without quotes, or a string with a unit.
pub(super) fn size<'de, D: Deserializer<'de>, T: TryFrom<u64>>(deserializer: D) -> Result<Option<T>, D::Error> {
    let read = match unquoted(Value::deserialize(deserializer)?) {
        Value::Integer(bytes) => flag_values::size(&bytes.to_string()),
        Value::String(text) => flag_values::size(&text),
        _ => Err(NotSize::Malformed),
    };
    read.map(Some).map_err(D::Error::custom)
}

/// Deserializes a duration as milliseconds: a number with or without quotes, or a string with a unit.
pub(super) fn millis<'de, D: Deserializer<'de>, T: TryFrom<u128>>(deserializer: D) -> Result<Option<T>, D::Error> {
    let text = match unquoted(Value::deserialize(deserializer)?) {
        Value::String(text) => text,
        other => other.to_string(),
    };
    flag_values::whole_millis(&text).map(Some).map_err(D::Error::custom)
}

/// Converts a string that contains an integer to that integer. Any other value is returned unchanged.
fn unquoted(value: Value) -> Value {
    match value.as_str().and_then(|text| flag_values::text(text).to_ascii_lowercase().parse().ok()) {
        Some(number @ Value::Integer(_)) => number,
        _ => value,
    }
}

/// Deserializes a TOML boolean, or any other spelling that boolean flags accept, such as `yes` or `0`.
pub(super) fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    flag_values::switch(&text).map(Some).map_err(D::Error::custom)
}

/// Deserializes a string. An unquoted integer is also accepted, and converted to a string.
pub(super) fn text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(Some(text)),
        Value::Integer(number) => Ok(Some(number.to_string())),
        _ => Err(D::Error::custom("expected a string")),
    }
}

/// Deserializes a comma-separated string, as flags take, or an array of strings, which is joined with commas.
pub(super) fn text_or_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let parts = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
    let parts: Option<Vec<_>> = parts.iter().map(Value::as_str).collect();
    parts.map(|parts| Some(parts.join(","))).ok_or_else(|| D::Error::custom("expected a string or a list of strings"))
}
