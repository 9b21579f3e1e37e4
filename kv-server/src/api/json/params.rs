//! Parses the parameters of a JSON call.
//!
//! Invariant: no parameter is ignored. Each accessor removes its parameter, and [`Params::finish`] rejects any that
//! remain. `null` is not a valid value for any parameter, so a condition that a program failed to compute is never
//! treated as absent.

use std::ops::RangeInclusive;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde_json::{Map, Value};

use super::failure::{Failure, Result, quoted};

/// The parameters of a JSON call that haven't been consumed yet.
#[derive(Clone)]
pub(crate) struct Params(Map<String, Value>);

impl Params {
    pub(crate) fn new(fields: Map<String, Value>) -> Self {
        Self(fields)
    }

    /// Takes a required parameter of any JSON type.
    pub(crate) fn required(&mut self, name: &str) -> Result<Value> {
        self.0.remove(name).ok_or_else(|| missing(name))
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>> {
        match self.0.remove(name) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(must_be(name, "a string")),
        }
    }

    pub(crate) fn required_text(&mut self, name: &str) -> Result<String> {
        self.text(name)?.ok_or_else(|| missing(name))
    }

    /// Takes an optional string parameter and parses it with `parse`, whose error message should say what is expected.
    pub(crate) fn parsed<T>(
        &mut self,
        name: &str,
        parse: fn(&str) -> std::result::Result<T, String>,
    ) -> Result<Option<T>> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        match parse(&text) {
            Ok(value) => Ok(Some(value)),
            Err(advice) => Err(Failure::invalid(format!("`{name}` is not valid: {advice}"))),
        }
    }

    /// Takes an optional `u64` parameter that is given as a decimal string, such as a revision or an offset.
    pub(crate) fn decimal(&mut self, name: &str) -> Result<Option<u64>> {
        self.parsed(name, |text| text.parse().map_err(|_| r#"write a whole number from 0, as in "17""#.to_owned()))
    }

    /// Takes an optional bytes parameter, given either as text under `name`, or as base64 under `name` with the suffix
    /// `64`.
    pub(crate) fn bytes(&mut self, name: &str) -> Result<Option<Bytes>> {
        let name64 = format!("{name}64");
        match (self.text(name)?, self.text(&name64)?) {
            (text, None) => Ok(text.map(Bytes::from)),
            (None, Some(encoded)) => {
                let bytes = STANDARD.decode(encoded).map_err(|_| must_be(&name64, "base64 with padding"))?;
                Ok(Some(bytes.into()))
            }
            (Some(_), Some(_)) => Err(mutually_exclusive(name, &name64)),
        }
    }

    pub(crate) fn required_bytes(&mut self, name: &str) -> Result<Bytes> {
        self.bytes(name)?.ok_or_else(|| missing(name))
    }

    pub(crate) fn switch(&mut self, name: &str) -> Result<bool> {
        let Some(value) = self.0.remove(name) else { return Ok(false) };
        value.as_bool().ok_or_else(|| must_be(name, "true or false"))
    }

    pub(crate) fn number(&mut self, name: &str, bounds: RangeInclusive<u32>) -> Result<Option<u32>> {
        let Some(value) = self.0.remove(name) else { return Ok(None) };
        match value.as_u64().map(u32::try_from) {
            Some(Ok(number)) if bounds.contains(&number) => Ok(Some(number)),
            _ => Err(must_be(name, &format!("a whole number from {} to {}", bounds.start(), bounds.end()))),
        }
    }

    /// Takes a parameter that is a JSON object. An absent parameter is treated as an empty object.
    pub(crate) fn object(&mut self, name: &str) -> Result<Self> {
        match self.0.remove(name) {
            None => Ok(Self(Map::new())),
            Some(Value::Object(fields)) => Ok(Self(fields)),
            Some(_) => Err(must_be(name, "an object")),
        }
    }

    pub(crate) fn objects(&mut self, name: &str) -> Result<Vec<Self>> {
        let mut objects = Vec::new();
        for item in self.array(name)? {
            let Value::Object(fields) = item else { return Err(must_be(name, "an array of objects")) };
            objects.push(Self(fields));
        }
        Ok(objects)
    }

    pub(crate) fn texts(&mut self, name: &str) -> Result<Vec<String>> {
        let mut texts = Vec::new();
        for item in self.array(name)? {
            let Value::String(text) = item else { return Err(must_be(name, "an array of strings")) };
            texts.push(text);
        }
        Ok(texts)
    }

    fn array(&mut self, name: &str) -> Result<Vec<Value>> {
        match self.0.remove(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => Ok(items),
            Some(_) => Err(must_be(name, "an array")),
        }
    }

    pub(crate) fn finish(self) -> Result<()> {
        let Some(name) = self.0.keys().next() else { return Ok(()) };
        Err(Failure::invalid(format!("the field {} is unknown here; leave it out", quoted(name.as_bytes()))))
    }
}

pub(crate) fn missing(name: &str) -> Failure {
    Failure::invalid(format!("`{name}` is missing"))
}

pub(crate) fn mutually_exclusive(one: &str, other: &str) -> Failure {
    Failure::invalid(format!("the call has both `{one}` and `{other}`; leave one out"))
}

pub(crate) fn must_be(name: &str, form: &str) -> Failure {
    Failure::invalid(format!("`{name}` must be {form}"))
}
