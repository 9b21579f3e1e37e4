//! Reads values as people type and paste them, the same in flags, variables and the file.

use std::{num::ParseIntError, str::FromStr};

pub(super) use kv_client::text::pasted::{path, text, word};
use kv_client::text::{NotSize, size_as};

/// A whole number. `_` may part its digits, as in the file. A comma or a point could be a decimal one, and is refused.
pub(super) fn number<T: FromStr<Err = ParseIntError>>(typed: &str) -> Result<T, String> {
    text(typed).replace('_', "").parse().map_err(|error| format!("{error}; write a whole number without a unit"))
}

/// A size in bytes, with or without a unit.
pub(super) fn size<T: TryFrom<u64>>(typed: &str) -> Result<T, NotSize> {
    size_as(&text(typed))
}

/// A switch.
pub(super) fn switch(typed: &str) -> Result<bool, String> {
    match word(typed).as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("it is true or false".to_owned()),
    }
}
