//! `export`: prints entries as JSON lines in key order, one [record] per line.

use std::io::{self, IsTerminal};

use indicatif::ProgressBar;
use kv_client::{
    Client,
    console::{counted, options::Range},
};
use serde_json::json;

use super::{record, scan::ScanBatches, source};
use crate::output::{Output, exit::Exit, json_line, progress};

/// Arguments of `kv export`.
#[derive(Debug, clap::Args)]
pub(crate) struct Export {
    #[command(flatten)]
    range: Range,
    /// Read all keys from one consistent snapshot; this pauses writes for one round trip between the nodes
    #[arg(long)]
    snapshot: bool,
}

/// Writes the entries in a key range to standard output as JSON lines, regardless of `--output`.
pub(crate) async fn run(client: Client, Export { range, snapshot }: Export, output: &Output) -> Result<(), Exit> {
    let keys = range.keys().map_err(Exit::Usage)?;
    source::read(client, snapshot.then(|| keys.clone()), async |source| {
        let ended = write_all(ScanBatches::new(source.scan(keys).stream()), output).await;

        // A pipeline hides the exit code, so mark the output itself. A partial snapshot must not be mistaken for a
        // complete one.
        if snapshot && let Err(Exit::Stopped(error, _)) = &ended {
            let mut text = Vec::new();
            json_line(&mut text, &json!({ "incomplete": error.to_string() }));
            let _or_the_reader_is_gone = output.write_chunk(text).await;
        }
        ended
    })
    .await
}

async fn write_all(mut batches: ScanBatches, output: &Output) -> Result<(), Exit> {
    // If the entries go to the terminal too, the progress bar would be interleaved with them.
    let bar = if io::stdout().is_terminal() { ProgressBar::hidden() } else { progress::bar("exporting", None) };
    let incomplete =
        |error| Exit::stopped(error, format!("The export is incomplete: it has {}.", counted(bar.position())));
    while let Some(part) = batches.next().await.map_err(incomplete)? {
        let mut text = Vec::new();
        part.iter().for_each(|entry| json_line(&mut text, &record::of_entry(entry)));
        output.write_chunk(text).await?;
        bar.inc(part.len() as u64);
    }
    if !bar.is_hidden() {
        let exported = counted(bar.position());
        bar.finish_and_clear();
        eprintln!("{exported} exported");
    }
    Ok(())
}
