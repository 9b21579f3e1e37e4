//! Reads the values of a configuration file as leniently as those of flags.

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error},
};
use toml::Value;

use super::typed;

/// Accepts a number with or without quotes, since programs that generate such files often quote
/// everything.
pub(super) fn optionally_quoted<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let unquoted = value.as_str().and_then(|text| typed::text(text).to_ascii_lowercase().parse().ok());
    let value = match unquoted {
        Some(unquoted @ Value::Integer(_)) => unquoted,
        _ => value,
    };
    value.try_into().map(Some).map_err(|error: toml::de::Error| D::Error::custom(error.message()))
}

/// Accepts a boolean, or what a flag would take for one.
pub(super) fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    typed::switch(&text).map(Some).map_err(D::Error::custom)
}

/// Accepts a name, also one of digits without quotes.
pub(super) fn text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(Some(text)),
        Value::Integer(number) => Ok(Some(number.to_string())),
        _ => Err(D::Error::custom("expected a string")),
    }
}

/// Accepts a text with commas, as the flag does, or a list of texts.
pub(super) fn text_or_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let parts = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
    let parts: Option<Vec<_>> = parts.iter().map(Value::as_str).collect();
    parts.map(|parts| Some(parts.join(","))).ok_or_else(|| D::Error::custom("expected a string or a list of strings"))
}
