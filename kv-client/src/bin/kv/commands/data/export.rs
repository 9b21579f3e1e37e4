//! `export`: prints entries as JSON lines in key order, one [record] per line.

use std::io::{self, IsTerminal};

use indicatif::ProgressBar;
use kv_client::{
    ErrorKind,
    console::{counted, options::Range},
};
use serde_json::json;

use super::{record, scan::ScanBatches, source};
use crate::{
    options::Common,
    output::{exit::Exit, progress, records::Records},
    signals,
};

const SNAPSHOT_ADVICE: &str =
    "\n    If the snapshot is the cause, --no-snapshot avoids it, but may export only part of a transaction.";

/// Arguments of `kv export`.
#[derive(Debug, clap::Args)]
pub(crate) struct Export {
    #[command(flatten)]
    range: Range,
    /// Read all keys from one consistent snapshot, as by default; this pauses writes for one round trip between the
    /// nodes
    #[arg(long)]
    snapshot: bool,
    /// Read without a snapshot; the export then survives node restarts, but may have only part of a transaction
    #[arg(long, conflicts_with = "snapshot")]
    no_snapshot: bool,
}

/// Writes the entries in a key range to standard output as JSON lines, regardless of `--output`.
pub(crate) async fn export(common: &Common, export: Export) -> Result<(), Exit> {
    let mut records = Records::default();
    let Err(exit) = read(common, export, &mut records).await else { return Ok(()) };

    // A pipeline hides the exit code, so mark the output itself, even if it has no entry yet. After a signal, an
    // earlier write may still be blocked, and the unclosed entry has to serve as the marker.
    let is_marked = matches!(exit, Exit::Status(..)) && records.is_open();
    if !is_marked && !io::stdout().is_terminal() {
        let marking = async {
            records.write([json!({ "incomplete": exit.message() })]).await?;
            records.finish().await
        };
        tokio::select! {
            _or_the_reader_is_gone = marking => {}
            () = signals::interrupted() => {}
        }
    }
    Err(exit)
}

async fn read(common: &Common, Export { range, no_snapshot, .. }: Export, records: &mut Records) -> Result<(), Exit> {
    let keys = range.keys().map_err(Exit::Usage)?;
    let client = common.connect().await?;

    // If the entries go to the terminal too, the progress bar would be interleaved with them.
    let bar = if io::stdout().is_terminal() { ProgressBar::hidden() } else { progress::bar("exporting", None) };
    let ended = source::read(client, (!no_snapshot).then(|| keys.clone()), async |source| {
        let mut batches = ScanBatches::new(source.scan(keys).stream());
        while let Some(batch) = batches.next().await? {
            records.write(batch.iter().map(record::of_entry)).await?;
            bar.inc(batch.len() as u64);
        }
        // `kv import` rejects empty input, which is what an export leaves if it is killed before its first entry.
        if bar.position() == 0 {
            records.write([json!([])]).await?;
        }
        records.finish().await
    })
    .await;

    let exported = counted(bar.position());
    if ended.is_ok() && !bar.is_hidden() {
        bar.finish_and_clear();
        eprintln!("{exported} exported");
    }
    let Err(Exit::Error(error)) = ended else { return ended };
    let advice = if no_snapshot || error.kind() == ErrorKind::Denied { "" } else { SNAPSHOT_ADVICE };
    Err(Exit::stopped(error, format!("The export is incomplete: it has {exported}.{advice}")))
}
