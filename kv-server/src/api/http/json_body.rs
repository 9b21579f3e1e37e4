//! Parses the JSON body of a transaction, more strictly than `serde_json` does by default.
//!
//! * Duplicate fields are rejected. Otherwise a second `require` would silently replace the first.
//! * The number of values is limited. A body of tiny objects would take almost a hundred times its size in memory.

use std::{cell::Cell, fmt};

use kv_core::error::Error;
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::query::quoted;

/// Maximum number of JSON values in a request body, including nested ones. This is more than twice as many as the
/// largest transaction needs.
const VALUES_MAX: usize = 4_096;

/// Parses a request body as a JSON object, and returns its fields.
pub(super) fn object(body: &[u8]) -> Result<Map<String, Value>, Error> {
    let mut parser = serde_json::Deserializer::from_slice(body);
    let parsed = StrictVisitor { values: &Cell::new(0) }.deserialize(&mut parser);
    match parsed.and_then(|value| parser.end().map(|()| value)) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => Err(Error::invalid(r#"the body must be a JSON object, such as {"get":[{"key":"a"}]}"#)),
        Err(error) if error.is_data() => Err(Error::invalid(error.to_string())),
        Err(error) => Err(Error::invalid(format!("the body is not JSON: {error}"))),
    }
}

#[derive(Clone, Copy)]
struct StrictVisitor<'a> {
    /// Number of JSON values parsed so far.
    values: &'a Cell<usize>,
}

impl<'de> DeserializeSeed<'de> for StrictVisitor<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        self.values.update(|count| count + 1);
        if self.values.get() > VALUES_MAX {
            return Err(de::Error::custom(format!("split the transaction: the body exceeds {VALUES_MAX} values")));
        }
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for StrictVisitor<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            if fields.contains_key(&name) {
                return Err(de::Error::custom(format!("the field {} is given twice", quoted(name.as_bytes()))));
            }
            fields.insert(name, map.next_value_seed(self)?);
        }
        Ok(Value::Object(fields))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = array.next_element_seed(self)? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_bool<E>(self, switch: bool) -> Result<Value, E> {
        Ok(switch.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}
