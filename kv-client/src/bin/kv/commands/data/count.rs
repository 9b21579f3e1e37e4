//! `count`: prints the totals for a key range, optionally grouped by the next level of prefixes.

use std::{collections::BTreeMap, ffi::OsString};

use bytes::Bytes;
use kv_client::{Client, Consistency, Keys, Totals, admin::format::size, console::options::Range};
use serde_json::json;

use super::source::{self, Source};
use crate::{
    options::consistency,
    output::{self, Format, Output, exit::Exit, json_bytes, json_line, progress, shown},
};

/// Arguments of `kv count`.
#[derive(Debug, clap::Args)]
pub(crate) struct Count {
    #[command(flatten)]
    range: Range,
    /// Group keys by their prefix up to the next separator, as in --by /
    #[arg(long, value_name = "SEPARATOR", conflicts_with_all = ["from", "to"])]
    by: Option<OsString>,
    /// Read consistency: linearizable, stale, or bounded=AGE as in bounded=500ms
    #[arg(long, default_value = "linearizable", value_parser = consistency)]
    consistency: Consistency,
    /// Read all keys from one consistent snapshot; this pauses writes for one round trip between the nodes
    #[arg(long)]
    snapshot: bool,
}

pub(crate) async fn run(client: Client, wanted: Count, output: &Output) -> Result<(), Exit> {
    let keys = wanted.range.keys().map_err(Exit::Usage)?;
    source::read(client, wanted.snapshot.then(|| keys.clone()), async |source| {
        count(source, keys, wanted, output).await
    })
    .await
}

async fn count(source: Source, keys: Keys, wanted: Count, output: &Output) -> Result<(), Exit> {
    let Count { range, by, consistency, .. } = wanted;
    let prefix = Bytes::from(range.prefix.unwrap_or_default().into_encoded_bytes());

    let bar = progress::bar("counting", None);
    let report = |keys| bar.set_position(keys);
    let groups = match &by {
        Some(by) => {
            source.count_by(&prefix, by.as_encoded_bytes()).consistency(consistency).on_progress(report).await?
        }
        None => BTreeMap::from([(prefix, source.count(keys).consistency(consistency).on_progress(report).await?)]),
    };
    bar.finish_and_clear();

    let mut text = Vec::new();
    match output.format {
        Format::Table if groups.is_empty() => text.extend(b"no keys\n"),
        Format::Table => {
            let header = ["PREFIX", "KEYS", "SIZE", "COUNTERS", "SUM", "MIN", "MAX"];
            text.extend((output::table(header, groups.iter().map(row).collect()) + "\n").bytes());
        }
        Format::Json => groups.iter().for_each(|group| json_line(&mut text, &as_json(group))),
        Format::Raw => {
            for (prefix, totals) in &groups {
                output.raw_line(&mut text, &[totals.keys.to_string().as_bytes()], by.is_some().then_some(prefix));
            }
        }
    }
    output.write_chunk(text).await?;
    output.check_exact()
}

fn row((prefix, totals): (&Bytes, &Totals)) -> [String; 7] {
    let [sum, min, max] = match totals.min.zip(totals.max) {
        Some((min, max)) => [totals.sum.to_string(), min.to_string(), max.to_string()],
        None => ["-"; 3].map(str::to_owned),
    };
    let prefix = if prefix.is_empty() { "\"\"".to_owned() } else { shown(prefix) };
    let size = size(totals.key_bytes.saturating_add(totals.value_bytes));
    [prefix, totals.keys.to_string(), size, totals.counters.to_string(), sum, min, max]
}

fn as_json((prefix, totals): (&Bytes, &Totals)) -> serde_json::Value {
    let mut object = json!({
        "keys": totals.keys,
        "key_bytes": totals.key_bytes,
        "value_bytes": totals.value_bytes,
        "counters": totals.counters,
        // JSON parsers would round or reject a number that does not fit in 64 bits.
        "sum": i64::try_from(totals.sum).map_or_else(|_| json!(totals.sum.to_string()), |sum| json!(sum)),
        "min": totals.min,
        "max": totals.max,
    });
    json_bytes(&mut object, "prefix", prefix);
    object
}
