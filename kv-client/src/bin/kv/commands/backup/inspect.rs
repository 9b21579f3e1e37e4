//! `backup scan` and `backup get`: read keys from a backup without a cluster, and print them in the same format as
//! `scan` and `get`.

use std::ffi::OsString;

use futures_util::TryStreamExt;
use kv_client::{
    backup::{At, Verified},
    console::options::Range,
};

use super::{
    name,
    session::{ReadOptions, Session, exit_with_state},
};
use crate::{
    commands::data::{keys::write_entry, scan::List},
    output::{Output, exit::Exit},
};

/// Options that select the backup to read.
#[derive(Debug, clap::Args)]
struct Source {
    /// The directory or object store URL of the backups
    url: String,
    /// The backup to read, by id, time (with Z or an offset) or age such as 5m; a time or age selects the last
    /// backup up to then. Defaults to the newest
    #[arg(long, value_name = "TIME|ID")]
    at: Option<At>,
    #[command(flatten)]
    reading: ReadOptions,
}

#[derive(Debug, clap::Args)]
pub(super) struct Scan {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    range: Range,
    /// Print only the keys, without their values
    #[arg(long)]
    keys_only: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Get {
    #[command(flatten)]
    source: Source,
    /// The key to read
    key: OsString,
}

pub(super) async fn scan(session: Session, wanted: Scan, output: &Output) -> Result<(), Exit> {
    let keys = wanted.range.keys().map_err(Exit::Usage)?;
    let session = session.for_reading(&wanted.source.reading)?;
    let verified = open(&session, &wanted.source).await?;

    let mut list = List::new(wanted.keys_only, output);
    let mut batches = verified.scan(keys);
    while let Some(batch) = batches.try_next().await.map_err(exit_with_state("The list is truncated."))? {
        list.write(&batch).await?;
    }
    match verified.left_out() {
        [] => list.end().await,
        left_out => list.fail(Exit::Failure(format!("the list is incomplete:\n  {}", left_out.join("\n  ")))).await,
    }
}

pub(super) async fn get(session: Session, wanted: Get, output: &Output) -> Result<(), Exit> {
    let session = session.for_reading(&wanted.source.reading)?;
    let verified = open(&session, &wanted.source).await?;
    let entry =
        session.with_progress(verified.get(wanted.key.as_encoded_bytes())).await.map_err(exit_with_state(""))?;
    let entry = entry.ok_or(Exit::NotFound)?;
    write_entry(&entry.key, &entry.value, entry.revision, None, output)
}

/// Finds the requested backup and verifies all of its shards, skipping corrupt ones. Even a single key needs all
/// shards, because the commit decision of a transaction that was writing the key may be stored in another shard.
async fn open(session: &Session, source: &Source) -> Result<Verified, Exit> {
    let store = session.open(&source.url).await?;
    let backup = session
        .with_progress(store.find(source.at.as_ref().unwrap_or(&At::Newest)))
        .await
        .map_err(exit_with_state(""))?;
    eprintln!("reading {}", name(&backup));
    session.with_progress(store.salvage(&backup)).await.map_err(exit_with_state(""))
}
