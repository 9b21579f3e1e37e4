//! Reads an etcd dump: the output of `etcdctl get -w json`, the equivalent response from etcd's HTTP gateway, or just
//! the `kvs` array of either.
//!
//! A dump is missing two pieces of information, which the user must supply:
//!
//! * It contains a key's lease id, but not the lease's remaining time. Leased keys are skipped by default.
//! * It omits empty values, so keys with empty values look just like the output of `--keys-only`. Keys are therefore
//!   buffered until one with a value appears. Otherwise, importing a list of keys would overwrite the cluster's values
//!   with empty ones.

use std::{collections::BTreeMap, time::Duration, vec::Drain};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kv_client::console::{self, counted};
use kv_core::{
    ring::hash_tag,
    types::{Key, Value},
};
use serde::{Deserialize, de::IgnoredAny};

use super::{
    entries::Entry,
    objects::{InputError, Object, Part},
};
use crate::output::shown;

/// Maximum memory, in bytes, for buffering the keys of an etcd dump until its first non-empty value. If the limit is
/// reached first, the dump is rejected, because it was probably made with `--keys-only`.
const BUFFERED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of rejected etcd keys to list by name in the import report. The rest are only counted.
const NAMED_KEYS_MAX: usize = 20;
/// Maximum number of bytes of a key to show in a message. Longer keys are truncated.
const NAME_BYTES_MAX: usize = 200;
/// Key prefixes under which kv stores its own records.
const RESERVED_PREFIXES: [&str; 3] = ["topics/", "blobs/", "tickets/"];

/// Options for importing an etcd dump, which say how to handle leased keys and empty values.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct DumpOptions {
    /// How to import keys that have an etcd lease: `skip` them, make them `permanent`, or give them a time to live such
    /// as 60s. Without this option, they are skipped and kv exits with status 4
    #[arg(long, value_name = "CHOICE", value_parser = LeasePolicy::parse)]
    leased: Option<LeasePolicy>,
    /// Accept an etcd dump whose values are all empty, even though it looks like the output of --keys-only
    #[arg(long)]
    empty_values: bool,
}

/// How an import handles etcd keys that are attached to a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeasePolicy {
    Skip,
    Permanent,
    Ttl(Duration),
}

impl LeasePolicy {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "skip" => Ok(Self::Skip),
            "permanent" => Ok(Self::Permanent),
            _ => console::ttl(text).map(Self::Ttl).map_err(|cause| format!("{cause}; or write skip or permanent")),
        }
    }
}

impl Part {
    /// Determines which part of an etcd dump a standalone JSON object is, by looking for fields that only etcd writes.
    /// Returns `None` if the object is not from an etcd dump.
    pub(super) fn of(object: &Object) -> Option<Self> {
        let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(&object.text).ok()?;
        fields.keys().find_map(|name| match name.as_str() {
            "create_revision" | "mod_revision" => Some(Self::KeyValue),
            "header" | "kvs" if !fields.contains_key("key") => Some(Self::RangeResponse),
            _ => None,
        })
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyValue {
    key: String,
    value: Option<String>,
    /// The key's lease id. It is a number, but etcd's HTTP gateway encodes it as a string.
    lease: Option<serde_json::Value>,
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    mod_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RangeResponse {
    more: Option<bool>,
    /// The `kvs` array of etcd's range response. It is always empty here, because the parser has already yielded its
    /// elements as separate objects.
    #[serde(rename = "kvs")]
    _kvs: Option<[IgnoredAny; 0]>,
    #[serde(rename = "header")]
    _header: Option<IgnoredAny>,
    /// etcd's key count. It is not checked against the actual number of keys, since users may filter their dumps.
    #[serde(rename = "count")]
    _count: Option<IgnoredAny>,
}

/// Converts the objects of an etcd dump into entries, and collects the counts and warnings for the final report.
#[derive(Debug, Default)]
pub(super) struct Dump {
    options: DumpOptions,
    has_values: bool,
    buffered: Vec<Entry>,
    buffered_bytes: usize,
    is_limited: bool,
    /// Whether some entry in kv's export format has a key or value that ends in base64 padding. Such an entry may
    /// really come from an etcd or Consul dump that was reduced to its `key` and `value` fields. The import warns
    /// about this if all values in that format are valid base64.
    has_padded_entry: bool,
    has_plain_entry: bool,
    leased: u64,
    tagged: u64,
    reserved: u64,
    /// Error messages for the first few etcd keys that were skipped because the key or its value violates kv's size
    /// limits. The rest are only counted, in `further_refusals`.
    refusals: Vec<String>,
    further_refusals: u64,
}

/// The warnings and counts to report when an import finishes.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// Number of keys in the etcd dump that had a lease, whether they were imported or skipped.
    pub(super) leased: u64,
    /// Messages about keys that the import had to skip. Keys that the user chose to skip are not reported here.
    pub(super) left_out: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl Dump {
    pub(super) fn new(options: DumpOptions) -> Self {
        Self { options, has_values: options.empty_values, ..Self::default() }
    }

    /// Processes the next JSON object of an etcd dump, and returns the entries that are ready to be written. Entries
    /// are held back until the first non-empty value, which shows that the dump was not made with `--keys-only`.
    pub(super) fn take(&mut self, part: Part, object: &Object) -> Result<Drain<'_, Entry>, InputError> {
        let taken = match part {
            Part::KeyValue => parse(object).and_then(|pair| self.take_pair(pair, object)),
            Part::RangeResponse => {
                parse(object).map(|range: RangeResponse| self.is_limited |= range.more == Some(true))
            }
        };
        taken.map_err(|cause| InputError {
            line: object.line,
            cause: format!("column {}: {cause}", object.offset + 1),
        })?;

        // The dump ends here. Another one may follow, and must be checked for values separately.
        if matches!(part, Part::RangeResponse) {
            self.check_values()?;
            self.has_values = self.options.empty_values;
        }

        if self.has_values {
            self.buffered_bytes = 0;
            return Ok(self.buffered.drain(..));
        }
        if self.buffered_bytes > BUFFERED_BYTES_MAX {
            self.check_values()?;
        }
        Ok(self.buffered.drain(..0))
    }

    fn take_pair(&mut self, pair: KeyValue, object: &Object) -> Result<(), String> {
        let key = decode("key", &pair.key)?;
        let value = decode("value", &pair.value.unwrap_or_default())?;
        self.has_values |= !value.is_empty();

        // etcd always writes `mod_revision`, but omits `lease` for a key without one.
        if pair.mod_revision.is_none() && self.options.leased != Some(LeasePolicy::Permanent) {
            let cause = "fields were removed from this etcd entry, so it may have had a lease; keep all fields, or \
                         pass `--leased permanent` to import every key without a time to live";
            return Err(cause.to_owned());
        }

        let mut ttl = None;
        if pair.lease.is_some_and(|id| id != 0 && id != "0") {
            self.leased += 1;
            match self.options.leased {
                None | Some(LeasePolicy::Skip) => return Ok(()),
                Some(LeasePolicy::Permanent) => {}
                Some(LeasePolicy::Ttl(time)) => ttl = Some(time),
            }
        }

        // etcd's size limits are higher than kv's. A dump can be a single line of a gigabyte, which nobody can edit, so
        // skip the key instead of failing the import.
        if let Err(error) = Key::new(key.clone()).and_then(|_| Value::new(value.clone())) {
            self.refuse(&key, error.message());
            return Ok(());
        }

        self.tagged += u64::from(hash_tag(&key).len() < key.len());
        self.reserved += u64::from(RESERVED_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes())));
        self.buffered_bytes += size_of::<Entry>() + key.len();
        self.buffered.push(Entry {
            line: object.line,
            next_line: object.next_line,
            key,
            value,
            ttl,
            is_from_etcd: true,
        });
        Ok(())
    }

    /// Records whether an entry in kv's export format looks base64-encoded. Such an entry may really come from an etcd
    /// or Consul dump that was reduced to its `key` and `value` fields, which has the same structure.
    ///
    /// Fails if the entry follows an etcd dump that had only empty values.
    pub(super) fn inspect_native_entry(&mut self, entry: &Entry) -> Result<(), InputError> {
        if !self.has_plain_entry {
            self.has_plain_entry = STANDARD.decode(&entry.value).is_err();
            self.has_padded_entry |= entry.key.ends_with(b"=") || entry.value.ends_with(b"=");
        }

        // The entry must not be written ahead of keys that are still buffered.
        self.check_values()
    }

    fn refuse(&mut self, key: &[u8], cause: &str) {
        if self.refusals.len() == NAMED_KEYS_MAX {
            self.further_refusals += 1;
            return;
        }
        let name = shown(&key[..key.len().min(NAME_BYTES_MAX)]);
        let ellipsis = if key.len() > NAME_BYTES_MAX { "..." } else { "" };
        self.refusals.push(format!("the key \"{name}{ellipsis}\" is left out, since {cause}"));
    }

    /// Fails if the etcd dump has contained keys but only empty values so far, which suggests that it was made with
    /// `--keys-only`.
    pub(super) fn check_values(&self) -> Result<(), InputError> {
        let Some(first) = self.buffered.first() else { return Ok(()) };
        let cause = format!(
            "this etcd dump has no value in {}; make it without --keys-only. If the values are really empty, add \
             --empty-values",
            counted(self.buffered.len() as u64)
        );
        Err(InputError { line: first.line, cause })
    }

    pub(super) fn report(self) -> Report {
        let mut left_out = self.refusals;
        if self.further_refusals > 0 {
            left_out.push(format!(
                "also left out because of the size of the key or value: {}",
                counted(self.further_refusals)
            ));
        }
        if self.is_limited {
            left_out.push(
                "a dump ends at its limit; make it without --limit, or check that its later pages are imported".into(),
            );
        }

        let mut notes = Vec::new();
        let leased = format!("{} with a lease in etcd", counted(self.leased));
        match self.options.leased {
            _ if self.leased == 0 => {}
            None => left_out.push(format!(
                "left out {leased}, since a dump does not say when leases expire. Import it again with a time to live, \
                 as in `--leased 60s`, or with `--leased permanent` or `--leased skip`"
            )),
            Some(LeasePolicy::Skip) => notes.push(format!("skipped {leased}")),
            Some(LeasePolicy::Permanent) => notes.push(format!("{leased} will never expire")),
            Some(LeasePolicy::Ttl(time)) => {
                notes.push(format!("{leased} will expire after {}", console::time_left(Some(time))))
            }
        }

        if self.has_padded_entry && !self.has_plain_entry {
            let note = "all values look like base64, and are stored as that text; if they come from etcd or Consul, \
                        delete the keys, and import the dump with all its fields";
            notes.push(note.to_owned());
        }

        if self.tagged > 0 {
            let keys = counted(self.tagged);
            notes.push(format!(
                "the text in braces is a hash tag in {keys}; all keys with the same tag share one shard"
            ));
        }
        if self.reserved > 0 {
            let keys = counted(self.reserved);
            let prefixes = RESERVED_PREFIXES.join(", ");
            notes.push(format!("the dump has {keys} under kv's own prefixes ({prefixes}); --add-prefix avoids them"));
        }
        Report { leased: self.leased, left_out, notes }
    }
}

fn parse<'a, T: Deserialize<'a>>(object: &'a Object) -> Result<T, String> {
    serde_json::from_str(&object.text).map_err(|error| {
        let error = error.to_string();
        let cause = error.rsplit_once(" at line ").map_or(&*error, |(cause, _)| cause);
        format!("this is not what `etcdctl get -w json` writes: {}", shown(cause.as_bytes()))
    })
}

fn decode(field: &str, text: &str) -> Result<Bytes, String> {
    let bytes = STANDARD.decode(text).map(Bytes::from);
    bytes.map_err(|_| format!("\"{field}\" is no base64; import the dump as etcdctl wrote it"))
}
