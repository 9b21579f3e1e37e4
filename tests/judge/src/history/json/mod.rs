//! The JSON Lines file format for a test run. `chaos` writes this format, and `check` reads it, no matter which program
//! wrote the file.
//!
//! Each line is a JSON object whose `type` field identifies its kind. The first line has the type `about`. An operation
//! takes two lines: `invoke` when it is called, and `ok`, `fail` or `unknown` when it completes. An operation that
//! never got a response has no second line. A completion must come after its invocation, but otherwise the lines after
//! `about` can be in any order. Fields that are not listed here are ignored, and optional fields can be omitted.
//!
//! ```text
//! {"type":"about","format":1,"program":"chaos","version":"0.1.0","seed":7,"workload":"register","nodes":["n1","n2","n3"],"shards":12,
//!  "started":"2026-11-21T21:27:34Z","settings":{"durability":"sync","sessions":true,"clock_drift_ppm":0}}          (one line)
//! {"type":"invoke","id":0,"client":1,"event":1,"micros":0,"f":"put","key":"k1","value":"v0"}
//! {"type":"invoke","id":1,"client":2,"event":2,"micros":40,"f":"get","key":"k1"}
//! {"type":"ok","id":0,"event":3,"micros":900,"revision":6,"token":[4,2,33],"stamps":[[4,1,9]]}
//! {"type":"ok","id":1,"event":4,"micros":950,"found":{"revision":6,"value":"v0"},"at":6}
//! {"type":"fail","id":2,"event":9,"micros":1200,"kind":"Conflict","current":7}
//! {"type":"unknown","id":3,"event":12,"micros":5001200,"kind":"Timeout"}
//! {"type":"fault","from_micros":1000,"until_micros":2000,"name":"kill","nodes":[2],"detail":"kill -9"}
//! ```
//!
//! **`about`** has the field `format` (1). Its optional fields are `program`, `version`, `seed`, `workload`, `nodes`
//! (the node names, which events refer to by 1-based index), `shards`, `started` (RFC 3339) and `settings`. All
//! settings are optional, and unknown settings are displayed unchanged:
//! - `durability`: the mode of writes that don't specify one, `sync` or `async`;
//! - `sessions`: whether writes carried session sequence numbers, so that no write takes effect twice;
//! - `clock_drift_ppm`: the maximum drift of a node's clock against the history's clock, in parts per million;
//! - `age_slack_micros`: added to every age that a node reports, to allow for rounding;
//! - `async_commands_max`: the maximum number of acknowledged but uncommitted async writes per shard.
//!
//! **Every line of an operation** has:
//! - `id`: the operation's unique number;
//! - `event`: a run-wide counter, which is unique and higher for every later invocation or completion;
//! - `micros`: microseconds since the start of the run. All clients share one clock, which never goes backwards as
//!   `event` increases.
//!
//! **`invoke`** has `client` and `f`. The other fields depend on `f`:
//! - `get`: `key`, and optionally `consistency`, which is `linearizable` (the default), `stale`, or `bounded` together
//!   with `age_micros_max` in microseconds;
//! - `put`: `key` and `value`; `delete`: `key`. Both optionally have `if_absent` (true) or `if_revision`, `previous`
//!   (true if the previous entry was requested) and `mode` (`sync` or `async`);
//! - `wait_durable`: `token`;
//! - `txn`: `steps`, for example `[["append","k1",7],["r","k2",[]]]`. No element is appended to the same key twice.
//!
//! **`ok`** has fields that depend on the call:
//! - `get`: `found` (`null`, or an object with `revision` and `value`). Optionally also `at` (the shard's revision in
//!   the state that was read) and `age_micros` (an upper bound on the age of that state, in microseconds on the node's
//!   clock; 0 if omitted, and `null` if the node did not know it);
//! - `put` and `delete`: `revision` (0 when deleting an absent key), and optionally `previous` (`null` if the key was
//!   absent, omitted if not reported) and `token`;
//! - `put` and `delete` that were acknowledged before they committed, and can still be lost: `"accepted":true` and
//!   `token` instead of `revision`;
//! - `wait_durable`: `durability`, which is `durable`, `lost`, or `unknown` if the write is too old to determine;
//! - `txn`: the invocation's `steps`, with the lists that were read filled in.
//!
//! **`fail`** means that the operation had no effect and never will. **`unknown`** means that it may have taken effect,
//! or still may. Both optionally have `kind` (the name of a [`kv_core::error::ErrorKind`], by default `Internal`) and
//! `current` (for `Conflict`, the key's revision, or 0 if it was absent).
//!
//! **All completions** optionally have `stamps`, the request ids (shard, session, sequence) under which a write was
//! sent. A **token** is a write's position in the Raft log, as (shard, term, index).
//!
//! **Events** are `fault` (`name`, `nodes`, optionally `detail`), `leader` (`shard`, `node`, `term`), `final_reads`
//! (`event`, after which every written key is read and no faults are injected) and `note` (`text`). All events have
//! `from_micros` and optionally `until_micros`.
//!
//! **Keys and values** are strings that are equal only if the underlying bytes are equal. **No two puts in a run write
//! the same value**, so a read identifies the write that it observed. The checkers only interpret values in two
//! workloads. In the `append` workload, and for keys that start with `append/`, a value is a list of elements separated
//! by `,`, and each put appends one element. In the `counter` workload, and for keys that start with `counter/`, a
//! value is `COUNT/UNIQUE`, and each put increments the count by one.
//!
//! Parsing never panics on any input. Reading and writing keep one line and the pending operations in memory.

mod read;
mod write;

use std::borrow::Cow;

use serde::{Deserialize, Deserializer, Serialize};

pub use self::write::Writer;

/// Maximum length of a line in a run file, in bytes. Longer lines are rejected.
pub const LINE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Any line of a run file except the first. Fields that the line doesn't have are `None`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Line<'a> {
    #[serde(borrow, rename = "type")]
    kind_of_line: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    event: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    micros: Option<u64>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    f: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    consistency: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    age_micros_max: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_absent: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_revision: Option<u64>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    mode: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    found: Option<Option<Entry<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    age_micros: Option<Option<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    accepted: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(borrow, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    previous: Option<PreviousField<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<[u64; 3]>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    durability: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    kind: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stamps: Vec<[u64; 3]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from_micros: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until_micros: Option<u64>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    name: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<u64>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    detail: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    term: Option<u64>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    text: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    steps: Option<Vec<(String, String, serde_json::Value)>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry<'a> {
    revision: u64,
    #[serde(borrow)]
    value: Cow<'a, str>,
}

/// The `previous` field of a write in a run file. In an invocation, the field is `true` if the client requested the
/// key's previous entry. In a completion, the field holds that entry, or `null` if the key was absent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum PreviousField<'a> {
    Asked(bool),
    #[serde(borrow)]
    Was(Option<Entry<'a>>),
}

/// Deserializes a field that is present into `Some`, even if it is `null`. Only a missing field gets the default,
/// `None`.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

#[cfg(test)]
mod tests;
