//! Code shared by the `kv` command-line tool and the `kv-server playground` prompt: options for the commands that
//! operate on keys, the transaction language, the help layout, and human-readable output.

pub mod help;
pub mod options;
pub mod statement;
pub mod topics;
pub mod variables;
pub mod words;

use std::{path::PathBuf, time::Duration};

use clap::ArgMatches;
use kv_common::text::pasted::check_path;

use crate::{
    api::operations::watch::Event,
    model::types::{KeyEntry, Revision},
};
pub use kv_common::text::{millis, shown, ttl};

/// Maximum width of the key column, in characters. A longer key only shifts the rest of its own row.
const KEY_COLUMN_MAX: usize = 48;

/// Checks every path among a command's arguments and environment variables with [`check_path`].
///
/// # Errors
/// Returns the message for the first path that no shell has expanded.
pub fn check_paths(matches: &ArgMatches) -> Result<(), String> {
    let paths = matches.ids().filter_map(|id| matches.try_get_many::<PathBuf>(id.as_str()).ok()?);
    paths.flatten().try_for_each(check_path)?;
    matches.subcommand().map_or(Ok(()), |(_, inner)| check_paths(inner))
}

/// Formats a key count, such as "1 key" or "3 keys".
#[must_use]
pub fn counted(keys: u64) -> String {
    if keys == 1 { "1 key".to_owned() } else { format!("{keys} keys") }
}

/// Converts a duration to whole seconds, rounding up.
#[must_use]
pub fn seconds(time: Duration) -> u64 {
    millis(time).div_ceil(1_000)
}

/// Formats a key's remaining TTL, rounded up to seconds, in a form that [`ttl`] can parse. Returns "none" if the key
/// has no TTL.
#[must_use]
pub fn time_left(ttl: Option<Duration>) -> String {
    let Some(all) = ttl.map(seconds) else { return "none".to_owned() };
    let parts = [(all / 86_400, 'd'), (all / 3_600 % 24, 'h'), (all / 60 % 60, 'm'), (all % 60, 's')];
    let parts = parts.iter().filter(|(count, unit)| *count > 0 || (all == 0 && *unit == 's'));
    parts.map(|(count, unit)| format!("{count}{unit}")).collect()
}

/// Formats scan results as a table, one batch at a time, so that memory use doesn't grow with the scan. Columns can
/// widen between batches but never shrink.
#[derive(Debug)]
pub struct Listing {
    keys_only: bool,
    has_header: bool,
    widths: [usize; 3],
}

impl Listing {
    /// Creates an empty table, which omits values if `keys_only` is set.
    #[must_use]
    pub fn new(keys_only: bool) -> Self {
        Self { keys_only, has_header: false, widths: [0; 3] }
    }

    /// Formats the next batch of entries as table rows. The header is emitted before the first entry.
    pub fn lines(&mut self, entries: &[KeyEntry]) -> Vec<String> {
        let mut rows = Vec::new();
        if !self.has_header && !entries.is_empty() {
            self.has_header = true;
            rows.push(["KEY", "REVISION", "TTL", "VALUE"].map(str::to_owned));
        }
        for entry in entries {
            let ttl = entry.ttl.map_or("-".to_owned(), |ttl| time_left(Some(ttl)));
            rows.push([shown(&entry.key), entry.revision.to_string(), ttl, shown(&entry.value)]);
        }
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.chars().count().min(KEY_COLUMN_MAX).max(*width);
            }
        }
        let [first, second, third] = self.widths;
        let line = |[key, revision, ttl, value]: &[String; 4]| match self.keys_only || value.is_empty() {
            true => format!("{key:first$}  {revision:second$}  {ttl}"),
            false => format!("{key:first$}  {revision:second$}  {ttl:third$}  {value}"),
        };
        rows.iter().map(line).collect()
    }
}

/// A watch event, broken down into fields for output.
#[derive(Debug)]
pub struct Told<'a> {
    /// The event type as it appears in output, such as "put" or "delete".
    pub kind: &'static str,
    /// The key and its revision, if the event concerns a key.
    pub key: Option<(&'a [u8], Revision)>,
    /// The key's value, if the event has one and the watch includes values.
    pub value: Option<&'a [u8]>,
}

impl<'a> Told<'a> {
    /// Extracts the output fields from a watch event.
    #[must_use]
    pub fn of(event: &'a Event, keys_only: bool) -> Self {
        let of_entry = |kind, entry: &'a KeyEntry| Self {
            kind,
            key: Some((&entry.key, entry.revision)),
            value: (!keys_only).then_some(&entry.value),
        };
        let bare = |kind| Self { kind, key: None, value: None };
        match event {
            Event::Put(entry) => of_entry("put", entry),
            Event::Exists(entry) => of_entry("exists", entry),
            Event::Delete { key, revision } => Self { key: Some((key, *revision)), ..bare("delete") },
            Event::Expired { key, revision } => Self { key: Some((key, *revision)), ..bare("expired") },
            Event::Progress(_) => bare("progress"),
            Event::HistoryLost => bare("history-lost"),
            Event::Synced => bare("synced"),
            Event::CatchingUp => bare("catching-up"),
            Event::CaughtUp => bare("caught-up"),
        }
    }

    /// Returns whether this is a progress event, which only carries a newer watch token.
    #[must_use]
    pub fn is_progress(&self) -> bool {
        self.kind == "progress"
    }

    /// Formats the event as a human-readable line.
    #[must_use]
    pub fn line(&self) -> String {
        let kind = self.kind;
        let Some((key, revision)) = self.key else {
            return match kind {
                "history-lost" => format!("{kind}  changes were missed; all keys that exist follow"),
                "synced" => format!("{kind:7}  all keys that exist are listed"),
                "catching-up" => format!("{kind}  changes were missed; the latest change of each changed key follows"),
                "caught-up" => format!("{kind}  every change follows again"),
                _ => kind.to_owned(),
            };
        };
        let value = self.value.map_or_default(|value| format!("  {}", shown(value)));
        format!("{kind:7}  {}  revision {revision}{value}", shown(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MemoryKv;

    #[test]
    fn a_time_left_reads_back_as_a_time_to_live() {
        for text in ["1s", "1m30s", "1h", "400d1s"] {
            assert_eq!(time_left(Some(ttl(text).unwrap())), text);
        }
        let left = [None, Some(0), Some(29_001)].map(|millis| time_left(millis.map(Duration::from_millis)));
        assert_eq!(left, ["none", "0s", "30s"]);
        assert!(ttl("0").is_err());
        assert!(ttl("40000d").is_err());
    }

    #[tokio::test]
    async fn a_listing_has_one_header_and_no_control_characters() {
        let client = MemoryKv::new().client();
        client.put("a", "\x1b[2J").await.unwrap();
        client.put("longer\n", "").await.unwrap();
        let entries = client.scan_prefix("").await.unwrap();
        let mut listing = Listing::new(false);
        assert!(listing.lines(&[]).is_empty());
        assert_eq!(listing.lines(&entries[..1]), ["KEY  REVISION  TTL  VALUE", "a    1         -    \\x1b[2J"]);
        assert_eq!(listing.lines(&entries[1..]), ["longer\\n  2         -"]);
    }
}
