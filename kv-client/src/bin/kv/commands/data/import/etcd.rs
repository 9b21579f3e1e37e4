//! Reads a dump of etcd: the output of `etcdctl get -w json`, the same answer of etcd's HTTP gateway, or only their `kvs`.
//!
//! A dump lacks two facts, which the user must supply:
//!
//! * It has the id of a key's lease, but not the time that is left. Such keys are left out by default.
//! * It omits empty values, just as `--keys-only` omits all. So keys are held back until one has a value, or a list of keys
//!   would empty the cluster's values.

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

/// Most memory for keys that are held back. Beyond it, the dump counts as one without values.
const HELD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// So many of the keys that kv can't store are named. The others are only counted.
const NAMED_KEYS_MAX: usize = 20;
/// A longer key is named by its beginning.
const NAME_BYTES_MAX: usize = 200;
/// kv keeps its own records under these.
const RESERVED_PREFIXES: [&str; 3] = ["topics/", "blobs/", "tickets/"];

/// The facts that a dump lacks.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct DumpOptions {
    /// For keys with a lease in etcd: skip, permanent, or a time to live such as 60s; without it they are left out, and the
    /// exit code is 4
    #[arg(long, value_name = "CHOICE", value_parser = LeasePolicy::parse)]
    leased: Option<LeasePolicy>,
    /// Accept a dump of etcd whose values are empty, although it looks like the output of --keys-only
    #[arg(long)]
    empty_values: bool,
}

/// The treatment of keys with leases.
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
    /// Recognizes an object that stands alone by the fields that only etcd writes.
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
    /// A number, which the gateway puts in quotes.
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
    /// Its elements have come before, as objects of their own.
    #[serde(rename = "kvs")]
    _kvs: Option<[IgnoredAny; 0]>,
    #[serde(rename = "header")]
    _header: Option<IgnoredAny>,
    /// It is not compared with the keys, since users filter their dumps.
    #[serde(rename = "count")]
    _count: Option<IgnoredAny>,
}

/// Turns the objects of a dump into entries, and counts what the user must hear of.
#[derive(Debug, Default)]
pub(super) struct Dump {
    options: DumpOptions,
    has_values: bool,
    held: Vec<Entry>,
    held_bytes: usize,
    is_limited: bool,
    /// Whether fields were removed from a key, perhaps with its lease.
    is_stripped: bool,
    /// Whether an entry of kv's own format has base64 with padding, and whether one has anything but base64.
    has_padded_entry: bool,
    has_plain_entry: bool,
    leased: u64,
    tagged: u64,
    reserved: u64,
    /// A sentence for each of the first keys that kv can't store, and the number of further ones.
    refusals: Vec<String>,
    further_refusals: u64,
}

/// The facts that an import reports at its end.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The number of keys with a lease.
    pub(super) leased: u64,
    /// Sentences on keys that the cluster lacks, although the user has not asked for that.
    pub(super) left_out: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl Dump {
    pub(super) fn new(options: DumpOptions) -> Self {
        Self { options, has_values: options.empty_values, ..Self::default() }
    }

    /// Takes the next object. Returns the entries that may be written now.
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

        // Another dump may follow, which needs values of its own.
        if matches!(part, Part::RangeResponse) {
            self.check_values()?;
            self.has_values = self.options.empty_values;
        }

        if self.has_values {
            self.held_bytes = 0;
            return Ok(self.held.drain(..));
        }
        if self.held_bytes > HELD_BYTES_MAX {
            self.check_values()?;
        }
        Ok(self.held.drain(..0))
    }

    fn take_pair(&mut self, pair: KeyValue, object: &Object) -> Result<(), String> {
        let key = decode("key", &pair.key)?;
        let value = decode("value", &pair.value.unwrap_or_default())?;
        self.has_values |= !value.is_empty();
        self.is_stripped |= pair.mod_revision.is_none();

        let mut ttl = None;
        if pair.lease.is_some_and(|id| id != 0 && id != "0") {
            self.leased += 1;
            match self.options.leased {
                None | Some(LeasePolicy::Skip) => return Ok(()),
                Some(LeasePolicy::Permanent) => {}
                Some(LeasePolicy::Ttl(time)) => ttl = Some(time),
            }
        }

        // etcd's limits are higher. Nobody can edit a line of a gigabyte, so such a key does not stop the others.
        if let Err(error) = Key::new(key.clone()).and_then(|_| Value::new(value.clone())) {
            self.refuse(&key, error.message());
            return Ok(());
        }

        self.tagged += u64::from(hash_tag(&key).len() < key.len());
        self.reserved += u64::from(RESERVED_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes())));
        self.held_bytes += size_of::<Entry>() + key.len();
        self.held.push(Entry { line: object.line, next_line: object.next_line, key, value, ttl, is_from_etcd: true });
        Ok(())
    }

    /// Looks at an entry of kv's own format. A dump with only `key` and `value` has that format, and can't be told apart.
    pub(super) fn inspect_native_entry(&mut self, entry: &Entry) -> Result<(), InputError> {
        if !self.has_plain_entry {
            let texts = [&entry.key, &entry.value];
            self.has_plain_entry = texts.iter().any(|text| STANDARD.decode(text).is_err());
            self.has_padded_entry |= texts.iter().any(|text| text.ends_with(b"="));
        }

        // It must not overtake keys that are held back.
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

    /// Fails if keys are still held back.
    pub(super) fn check_values(&self) -> Result<(), InputError> {
        let Some(first) = self.held.first() else { return Ok(()) };
        let cause = format!(
            "this dump of etcd has no value in {}; make it without --keys-only. If the values are really empty, add \
             --empty-values",
            counted(self.held.len() as u64)
        );
        Err(InputError { line: first.line, cause })
    }

    pub(super) fn report(self) -> Report {
        let mut left_out = self.refusals;
        if self.further_refusals > 0 {
            left_out.push(format!("also left out for the size of key or value: {}", counted(self.further_refusals)));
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
                "left out {leased}, since a dump does not say when leases end. Import it again with a time to live, as in \
                 `--leased 60s`, or with `--leased permanent` or `--leased skip`"
            )),
            Some(LeasePolicy::Skip) => notes.push(format!("skipped {leased}")),
            Some(LeasePolicy::Permanent) => notes.push(format!("{leased} will never expire")),
            Some(LeasePolicy::Ttl(time)) => notes.push(format!("{leased} will expire after {}", console::time_left(Some(time)))),
        }

        if self.is_stripped && self.leased == 0 {
            notes.push(
                "fields were removed from this dump; if `lease` was one, keys with a lease will never expire".into(),
            );
        }
        if self.has_padded_entry && !self.has_plain_entry {
            let note = "all keys and values look like base64, and are stored as that text; if they come from etcd, delete \
                        them, and import the dump with all its fields";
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
            notes.push(format!("the dump has {keys} under kv's own prefixes ({prefixes}); move such keys elsewhere"));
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
    bytes.map_err(|_| format!("\"{field}\" is no base64; import the dump as etcdctl has written it"))
}
