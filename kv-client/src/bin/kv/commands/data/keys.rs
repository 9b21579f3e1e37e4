//! `get`, `put`, `del`, `ttl` and `incr`: the single-key commands.

use std::{ffi::OsString, os::unix::ffi::OsStrExt, path::PathBuf, time::Duration};

use kv_client::{
    Client, Consistency, Durability, Error, Outcome, Previous, Receipt, Revision,
    console::{
        self,
        options::{Incr, Ttl},
    },
};
use serde_json::{Value, json};

use crate::{
    options::consistency,
    output::{Format, Output, exit::Exit, json_bytes, shown, table},
};

/// Arguments of `kv get`.
#[derive(Debug, clap::Args)]
pub(crate) struct Get {
    /// The key to read
    pub(crate) key: OsString,
    /// Read consistency: linearizable, stale, or bounded=AGE as in bounded=500ms
    #[arg(long, default_value = "linearizable", value_parser = consistency)]
    pub(crate) consistency: Consistency,
}

/// Arguments of `kv put`.
#[derive(Debug, clap::Args)]
#[command(after_help = VALUES)]
pub(crate) struct Put {
    /// The key to write
    pub(crate) key: OsString,
    /// The value to write, or - to read it from standard input
    #[arg(conflicts_with = "file", required_unless_present = "file")]
    pub(crate) value: Option<OsString>,
    /// Read the value from a file, or - for standard input
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
    /// Expire the key after this time, such as 30s, 1h30m or 7d; without this or --keep-ttl, the key never expires
    #[arg(long, value_name = "DURATION", value_parser = console::ttl)]
    pub(crate) ttl: Option<Duration>,
    /// Keep the key's existing time to live; fails if the key does not exist
    #[arg(long, conflicts_with = "ttl")]
    pub(crate) keep_ttl: bool,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with = "if_revision")]
    pub(crate) if_absent: bool,
    /// Write only if the key is at this revision; 0 means that it must not exist
    #[arg(long, value_name = "REVISION", value_parser = kv_common::text::number::<u64>)]
    pub(crate) if_revision: Option<u64>,
    /// Print the key's previous value
    #[arg(long)]
    pub(crate) previous: bool,
    /// Return before the write reaches disk; it may be lost if the shard's leader changes
    #[arg(long = "async", conflicts_with_all = ["if_absent", "if_revision", "previous"])]
    pub(crate) is_async: bool,
}

const VALUES: &str = "\
A value may begin with a dash, as -5, -h and --help do. Write -- before a key that begins with a dash, and before a \
value that is the name of an option:
  kv put -- -key value
  kv put key -- --file

After --, the value - is rejected. To read standard input there, pass --file - before the --.";

/// Arguments of `kv del`, which deletes one key, a prefix or all keys.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("many").conflicts_with_all(["key", "if_revision", "previous", "is_async"]))]
pub(crate) struct Del {
    /// The key to delete
    #[arg(required_unless_present = "many")]
    pub(crate) key: Option<OsString>,
    /// Delete all keys with this prefix, in batches, after asking for confirmation
    #[arg(long, group = "many")]
    pub(crate) prefix: Option<OsString>,
    /// Delete all keys in the cluster, after asking for confirmation
    #[arg(long, group = "many")]
    pub(crate) all_keys: bool,
    /// Do not ask for confirmation
    #[arg(short, long, conflicts_with = "key")]
    pub(crate) yes: bool,
    /// Delete only if the key is at this revision; 0 means that it must not exist
    #[arg(long, value_name = "REVISION", value_parser = kv_common::text::number::<u64>)]
    pub(crate) if_revision: Option<u64>,
    /// Print the key's previous value
    #[arg(long)]
    pub(crate) previous: bool,
    /// Return before the delete reaches disk; it may be lost if the shard's leader changes
    #[arg(long = "async", conflicts_with_all = ["if_revision", "previous"])]
    pub(crate) is_async: bool,
}

/// Runs `kv get`. When output is piped, the value is printed without a trailing newline.
pub(crate) async fn get(client: Client, get: Get, output: &Output) -> Result<(), Exit> {
    let key = get.key.as_bytes();
    let read = client.get(key).consistency(get.consistency).read().await?;
    let entry = read.entry.ok_or(Exit::NotFound)?;
    let age = read.age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    write_entry(key, &entry.value, entry.revision, age, output)
}

/// Prints a key's value and metadata in the selected output format, as `kv get` does.
pub(crate) fn write_entry(
    key: &[u8],
    value: &[u8],
    revision: Revision,
    age_ms: Option<u64>,
    output: &Output,
) -> Result<(), Exit> {
    match output.format {
        Format::Raw => output.bytes(value),
        Format::Json => {
            let mut object = json!({ "revision": revision.0, "age_ms": age_ms });
            json_bytes(&mut object, "key", key);
            json_bytes(&mut object, "value", value);
            output.line(object)
        }
        Format::Table => {
            let row = [shown(key), revision.to_string(), shown(value)];
            output.line(table(["KEY", "REVISION", "VALUE"], vec![row]))
        }
    }
}

/// Runs `kv put`: writes `value` to the key, and prints the result.
pub(crate) async fn put(client: Client, put: Put, value: Vec<u8>, output: &Output) -> Result<(), Exit> {
    let mut call = client.put(put.key.as_bytes(), value).lifetime(put.ttl, put.keep_ttl);
    if put.if_absent {
        call = call.if_absent();
    }
    if let Some(revision) = put.if_revision {
        call = call.if_revision(Revision(revision));
    }
    if put.previous {
        call = call.return_previous();
    }
    if put.is_async {
        call = call.durability(Durability::Async);
    }
    report(&call.await?, output)
}

/// Runs `kv del` for a single key. Deleting a key that does not exist succeeds.
pub(crate) async fn del(client: Client, key: &[u8], del: &Del, output: &Output) -> Result<(), Exit> {
    let mut call = client.delete(key);
    if let Some(revision) = del.if_revision {
        call = call.if_revision(Revision(revision));
    }
    if del.previous {
        call = call.return_previous();
    }
    if del.is_async {
        call = call.durability(Durability::Async);
    }
    report(&call.await?, output)
}

/// Runs `kv ttl`, which shows, sets or removes a key's time to live. Raw output is the remaining time in whole seconds,
/// rounded up, or `none`.
pub(crate) async fn ttl(client: Client, ttl: Ttl, output: &Output) -> Result<(), Exit> {
    let key = ttl.key.as_bytes();
    let (revision, left) = ttl.run(&client).await?.ok_or(Exit::NotFound)?;
    match output.format {
        Format::Raw => output.line(left.map_or("none".to_owned(), |left| console::seconds(left).to_string())),
        Format::Json => {
            let mut object = json!({ "revision": revision.0, "ttl_ms": left.map(console::millis) });
            json_bytes(&mut object, "key", key);
            output.line(object)
        }
        Format::Table => {
            let row = [shown(key), revision.to_string(), console::time_left(left)];
            output.line(table(["KEY", "REVISION", "TTL"], vec![row]))
        }
    }
}

/// Runs `kv incr`: adds to a counter, and prints its new value.
pub(crate) async fn incr(client: Client, incr: Incr, output: &Output) -> Result<(), Exit> {
    let value = incr.run(&client).await.inspect_err(|error| print_violated_bound(error, output));
    let value = value.map_err(|error| match error.outcome() {
        Outcome::Unknown => {
            Exit::stopped(error, "The number was added once or not at all. `kv get` shows the counter.")
        }
        Outcome::NotApplied => error.into(),
    })?;
    match output.format {
        Format::Json => output.line(json!({ "value": value })),
        Format::Raw | Format::Table => output.line(value),
    }
}

/// With `-o json`, prints the key and the unchanged value of a counter whose bound caused `error`. The value is not in
/// a field named `value`, so that a script can't mistake it for the result of a successful increment.
pub(super) fn print_violated_bound(error: &Error, output: &Output) {
    if let (Format::Json, Some(key), Some(counter)) = (output.format, error.key(), error.counter()) {
        let mut object = json!({ "counter": counter });
        json_bytes(&mut object, "key", key);
        // The exit code must report the bound, even if the output is closed.
        let _printed = output.line(object);
    }
}

fn report(receipt: &Receipt, output: &Output) -> Result<(), Exit> {
    let durability = match receipt.durability {
        Durability::Sync => "sync",
        Durability::Async => "async",
    };

    match output.format {
        Format::Json => output.line(as_json(receipt, durability)),
        Format::Raw => match (&receipt.previous, receipt.revision) {
            (Previous::NotAsked, Some(revision)) => output.line(revision),
            (Previous::NotAsked, None) => Ok(()),
            (Previous::Entry(entry), _) => output.bytes(&entry.value),
            (Previous::Absent | Previous::Unavailable, _) => Ok(()),
        },
        Format::Table => {
            output.line(match receipt.revision {
                None => format!("OK  accepted, not yet on disk ({durability})"),
                Some(Revision(0)) => "OK  the key was absent, nothing changed".to_owned(),
                Some(revision) => format!("OK  revision {revision} ({durability})"),
            })?;

            match &receipt.previous {
                Previous::NotAsked => Ok(()),
                Previous::Absent => output.line("before: absent"),
                Previous::Unavailable => output.line("before: no longer remembered"),
                Previous::Entry(entry) => {
                    output.line(format!("before: {} (revision {})", shown(&entry.value), entry.revision))
                }
            }
        }
    }
}

fn as_json(receipt: &Receipt, durability: &str) -> Value {
    let token =
        receipt.token.map(|token| json!({ "shard": token.shard.0, "term": token.term.0, "index": token.index.0 }));
    let mut object = json!({
        "revision": receipt.revision.map(|revision| revision.0),
        "durability": durability,
        "token": token,
    });
    match &receipt.previous {
        Previous::NotAsked => {}
        Previous::Absent => object["previous"] = Value::Null,
        Previous::Unavailable => object["previous_unavailable"] = json!(true),
        Previous::Entry(entry) => {
            let mut previous = json!({ "revision": entry.revision.0 });
            json_bytes(&mut previous, "value", &entry.value);
            object["previous"] = previous;
        }
    }
    object
}
