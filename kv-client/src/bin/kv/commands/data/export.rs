//! `export`: writes entries as JSON lines, each a [record], in the order of their keys.

use std::io::{self, IsTerminal};

use indicatif::ProgressBar;
use kv_client::{
    Client,
    console::{counted, options::Range},
};

use super::{record, scan::Parts};
use crate::output::{Output, exit::Exit, json_line, progress};

/// Writes the entries of a range to standard output, whatever the format.
pub(crate) async fn run(client: Client, range: Range, output: &Output) -> Result<(), Exit> {
    let mut parts = Parts::new(client.scan(range.keys().map_err(Exit::Usage)?).stream());
    // On one terminal the bar would stand between the lines.
    let bar = if io::stdout().is_terminal() { ProgressBar::hidden() } else { progress::bar("exporting", None) };
    let incomplete =
        |error| Exit::stopped(error, format!("The export is incomplete: it has {}.", counted(bar.position())));
    while let Some(part) = parts.next().await.map_err(incomplete)? {
        let mut text = Vec::new();
        part.iter().for_each(|entry| json_line(&mut text, &record::of_entry(entry)));
        output.part(text).await?;
        bar.inc(part.len() as u64);
    }
    if !bar.is_hidden() {
        let exported = counted(bar.position());
        bar.finish_and_clear();
        eprintln!("{exported} exported");
    }
    Ok(())
}
