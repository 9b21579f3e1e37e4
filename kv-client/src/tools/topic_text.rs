//! The options of a topic as text, the same on the command line and over HTTP.

use std::{str::FromStr, time::Duration};

use crate::{api::topics::WhenFull, text};

/// A limit, or `none`. It has a name because clap gives a nested `Option` a meaning of its own.
pub type Limit<T> = Option<T>;

fn or_none<T>(text: &str, read: impl FnOnce(&str) -> Result<T, String>) -> Result<Limit<T>, String> {
    match text.trim() {
        text if text.eq_ignore_ascii_case("none") => Ok(None),
        text => read(text).map(Some).map_err(|why| format!("{why}; `none` stands for no limit")),
    }
}

fn positive<T: FromStr + Default + PartialOrd>(text: &str) -> Option<T> {
    text.trim().replace('_', "").parse().ok().filter(|number| *number > T::default())
}

/// Reads a number from 1, or `none`.
pub fn number_limit<T: FromStr + Default + PartialOrd>(text: &str) -> Result<Limit<T>, String> {
    or_none(text, |text| positive(text).ok_or_else(|| "write a whole number from 1, as in 1000".to_owned()))
}

/// Reads a size from 1, or `none`.
pub fn size_limit(text: &str) -> Result<Limit<u64>, String> {
    or_none(text, |text| {
        let bytes = text::size(text).ok().filter(|bytes| *bytes > 0);
        bytes.ok_or_else(|| "write a whole number from 1 with B, KiB, MiB, GiB or TiB, as in 64MiB".to_owned())
    })
}

/// Reads a time, or `none`.
pub fn age_limit(text: &str) -> Result<Limit<Duration>, String> {
    or_none(text, text::ttl)
}

/// Reads the first and the longest pause of a backoff. One time stands for both.
pub fn backoff(typed: &str) -> Result<(Duration, Duration), String> {
    let (min, max) = typed.split_once("..").unwrap_or((typed, typed));
    let pause = |pause| text::duration(pause).map_err(|why| format!("{why}; a backoff looks like 1s..10m"));
    Ok((pause(min)?, pause(max)?))
}

/// Reads the fate of a publish at a limit.
pub fn when_full(text: &str) -> Result<WhenFull, String> {
    let plain = text.trim().to_ascii_lowercase().replace('_', "-");
    let known = [WhenFull::Refuse, WhenFull::DropOldest].into_iter().find(|known| when_full_name(*known) == plain);
    known.ok_or_else(|| "write refuse or drop-oldest".to_owned())
}

/// The word that [`when_full`] reads.
#[must_use]
pub fn when_full_name(when_full: WhenFull) -> &'static str {
    match when_full {
        WhenFull::Refuse => "refuse",
        WhenFull::DropOldest => "drop-oldest",
    }
}
