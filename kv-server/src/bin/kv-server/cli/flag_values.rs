//! Lenient parsers for typed or pasted values, shared by flags, environment variables and the configuration file.

use kv_common::text::{NotSize, size_as};

pub(super) use kv_common::text::{
    number,
    pasted::{path, text, word},
    whole_millis,
};

/// Parses a size in bytes, with or without a unit.
pub(super) fn size<T: TryFrom<u64>>(typed: &str) -> Result<T, NotSize> {
    size_as(&text(typed))
}

/// Parses a boolean: true/false, yes/no, on/off or 1/0.
pub(super) fn switch(typed: &str) -> Result<bool, String> {
    match word(typed).as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("it must be true or false".to_owned()),
    }
}
