//! `scan` and `del --prefix`: the commands that operate on key ranges.

use std::io::{self, IsTerminal};

use kv_client::{
    Client, Consistency, Entries, Error, KeyEntry, Keys,
    console::{Listing, counted, millis, options},
};
use serde_json::json;

use super::source;
use crate::{
    input,
    options::consistency,
    output::{Format, Output, exit::Exit, json_bytes, progress, records::Records, shown},
};

/// Arguments of `kv scan`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Scan {
    #[command(flatten)]
    pub(crate) options: options::Scan,
    /// Read consistency: linearizable, stale, or bounded=AGE as in bounded=500ms
    #[arg(long, default_value = "linearizable", value_parser = consistency)]
    pub(crate) consistency: Consistency,
    /// Read all keys from one consistent snapshot; this pauses writes for one round trip between the nodes
    #[arg(long)]
    snapshot: bool,
}

/// Target size of a batch of scan results, in bytes. A batch is printed once it reaches this size or the scan ends.
const BATCH_BYTES: usize = 256 * 1024;

/// Reads the entries of a scan in batches.
///
/// The scan sends no requests between batches, so it can't time out while a slow consumer, such as a pager, blocks the
/// output.
#[derive(Debug)]
pub(crate) struct ScanBatches {
    entries: Entries,
    /// The scan's final result, once it has finished. An error is returned only after the entries that preceded it.
    end: Option<Result<(), Error>>,
}

impl ScanBatches {
    pub(crate) fn new(entries: Entries) -> Self {
        Self { entries, end: None }
    }

    /// Returns the next batch of entries, or `None` when the scan is complete.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<KeyEntry>>, Error> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while self.end.is_none() && bytes < BATCH_BYTES {
            match self.entries.next().await {
                Some(Ok(entry)) => {
                    bytes += size_of::<KeyEntry>() + entry.key.len() + entry.value.len();
                    batch.push(entry);
                }
                Some(Err(error)) => self.end = Some(Err(error)),
                None => self.end = Some(Ok(())),
            }
        }
        match &self.end {
            Some(end) if batch.is_empty() => end.clone().map(|()| None),
            _ => Ok(Some(batch)),
        }
    }
}

/// Runs `kv scan`, which prints the entries in a key range.
pub(crate) async fn scan(client: Client, scan: Scan, output: &Output) -> Result<(), Exit> {
    let keys = scan.options.range.keys().map_err(Exit::Usage)?;
    source::read(client, scan.snapshot.then(|| keys.clone()), async |source| {
        let entries = scan.options.apply_to(source.scan(keys)).consistency(scan.consistency).stream();
        write_all(ScanBatches::new(entries), List::new(scan.options.keys_only, output)).await
    })
    .await
}

async fn write_all(mut batches: ScanBatches, mut list: List<'_>) -> Result<(), Exit> {
    loop {
        match batches.next().await {
            Ok(Some(batch)) => list.write(&batch).await?,
            Ok(None) => return list.end().await,
            Err(error) if list.listed == 0 => return Err(error.into()),
            Err(error) => {
                let state = format!("The list is truncated after {}.", counted(list.listed));
                return list.fail(Exit::stopped(error, state)).await;
            }
        }
    }
}

/// Prints scan results incrementally in the selected output format.
pub(crate) struct List<'a> {
    output: &'a Output,
    keys_only: bool,
    table: Listing,
    records: Records,
    listed: u64,
}

impl<'a> List<'a> {
    pub(crate) fn new(keys_only: bool, output: &'a Output) -> Self {
        Self { output, keys_only, table: Listing::new(keys_only), records: Records::default(), listed: 0 }
    }

    pub(crate) async fn write(&mut self, batch: &[KeyEntry]) -> Result<(), Exit> {
        self.listed += batch.len() as u64;
        let mut text = Vec::new();
        match self.output.format {
            Format::Table => text.extend((self.table.lines(batch).join("\n") + "\n").bytes()),
            Format::Json => return self.records.write(batch.iter().map(|entry| as_json(entry, self.keys_only))).await,
            Format::Raw => {
                for entry in batch {
                    self.output.raw_line(&mut text, &[&entry.key], (!self.keys_only).then_some(&entry.value));
                }
            }
        }
        self.output.write_chunk(text).await
    }

    pub(crate) async fn end(mut self) -> Result<(), Exit> {
        match self.output.format {
            Format::Table if self.listed == 0 => self.output.line("no keys"),
            Format::Raw => self.output.check_exact(),
            _ => self.records.finish().await,
        }
    }

    /// Ends an incomplete list, and returns `exit`. JSON output keeps all its entries, but ends with a lone `{`, so
    /// that neither `kv import` nor another parser accepts it.
    pub(crate) async fn fail(mut self, exit: Exit) -> Result<(), Exit> {
        if self.records.is_open() {
            self.records.write([json!({})]).await?;
        }
        Err(exit)
    }
}

fn as_json(entry: &KeyEntry, keys_only: bool) -> serde_json::Value {
    // This output can be fed to `kv import`, which rejects a time to live of 0.
    let mut object = json!({ "revision": entry.revision.0, "ttl_ms": entry.ttl.map(|ttl| millis(ttl).max(1)) });
    json_bytes(&mut object, "key", &entry.key);
    if !keys_only {
        json_bytes(&mut object, "value", &entry.value);
    }
    object
}

/// Validates the arguments of a bulk delete before connecting to the cluster. Rejects an empty prefix, and requires
/// `--yes` if there is no terminal to prompt on. A `prefix` of `None` means `--all-keys`.
pub(crate) fn check_delete(prefix: Option<&[u8]>, yes: bool) -> Result<(), Exit> {
    let refusal = match prefix {
        Some([]) => "the prefix is empty. To delete every key, write --all-keys",
        _ if !yes && !io::stdin().is_terminal() => "there is no terminal to prompt on. Confirm with --yes",
        _ => return Ok(()),
    };
    Err(Exit::Usage(format!("nothing was deleted: {refusal}")))
}

/// Deletes all keys with `prefix`. Asks for confirmation first unless `yes` is set.
pub(crate) async fn delete(client: Client, prefix: &[u8], yes: bool, output: &Output) -> Result<(), Exit> {
    // Count the keys only if the prompt or the progress bar needs the total.
    let mut total = None;
    if !yes || io::stderr().is_terminal() {
        let bar = progress::bar("counting", None);
        total = Some(client.count(Keys::prefix(prefix)).on_progress(|keys| bar.set_position(keys)).await?.keys);
    }

    if let Some(total @ 1..) = total.filter(|_| !yes) {
        let which = match prefix {
            [] => "every key of the cluster".to_owned(),
            _ => format!("every key that begins with \"{}\"", shown(prefix)),
        };
        input::confirm(&format!("Delete {which} ({})?", counted(total)), "nothing was deleted")?;
    }

    let bar = progress::bar("deleting", total);
    // If the count was 0, the user was never prompted, so keys created since then must not be deleted without --yes.
    if yes || total != Some(0) {
        let rest = || format!("Deleted at least {}. The same command deletes the rest.", counted(bar.position()));
        tokio::select! {
            done = client.delete_prefix(prefix).allow_all_keys().on_progress(|keys| bar.set_position(keys)) => {
                done.map_err(|error| Exit::stopped(error, rest()))?;
            }
            () = crate::signals::ctrl_c() => return Err(Exit::Failure(format!("interrupted. {}", rest()))),
        }
    }

    let deleted = bar.position();
    bar.finish_and_clear();
    output.success(&format!("{} deleted", counted(deleted)), &json!({ "deleted": deleted }), deleted)
}
