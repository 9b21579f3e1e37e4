//! Parsers for the options that can also be set through environment variables. They accept the same [pasted] forms as
//! the server's environment variables.

use std::{convert::Infallible, ffi::OsStr, time::Duration};

use clap::{
    Arg, Command, ValueEnum,
    builder::{EnumValueParser, PossibleValue, TypedValueParser},
};
use kv_common::text::pasted;

use super::typed;
use crate::output::Format;

/// The clap parser for `--output`. Unlike a plain function, it also supplies the possible values to `--help` and to
/// shell completions.
#[derive(Clone)]
pub(super) struct FormatParser;

impl TypedValueParser for FormatParser {
    type Value = Format;

    fn parse_ref(&self, command: &Command, option: Option<&Arg>, value: &OsStr) -> Result<Format, clap::Error> {
        let word = pasted::word(&value.to_string_lossy());
        Format::from_str(&word, false).or_else(|_| EnumValueParser::new().parse_ref(command, option, value))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(Format::value_variants().iter().filter_map(Format::to_possible_value)))
    }
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    typed::duration(&pasted::text(text))
}

/// Strips surrounding whitespace and quotes from an endpoint list.
#[allow(clippy::unnecessary_wraps, reason = "clap takes a parser that returns a result")]
pub(super) fn endpoints(text: &str) -> Result<String, Infallible> {
    Ok(pasted::bare(text).to_owned())
}
