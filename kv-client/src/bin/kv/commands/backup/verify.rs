//! `backup verify`: checks that backups are intact.

use kv_client::{
    backup::{At, Backup, Error, Store},
    console::counted,
};
use serde_json::json;

use super::{
    name, report_errors,
    session::{ReadOptions, Session, exit_with_state},
};
use crate::output::{Format, Output, exit::Exit};

const CORRUPTION_ADVICE: &str = "Take a new backup now: it uploads the corrupt files again.";

#[derive(Debug, clap::Args)]
pub(super) struct Verify {
    /// The directory or object store URL of the backups
    url: String,
    /// Verify only this backup, given as an id, `newest`, a time (with Z or an offset) or an age; a time or age
    /// selects the last backup up to then
    #[arg(long, value_name = "TIME|ID")]
    at: Option<At>,
    #[command(flatten)]
    reading: ReadOptions,
}

pub(super) async fn run(session: Session, args: Verify, output: &Output) -> Result<(), Exit> {
    let session = session.for_reading(&args.reading)?;
    let store = session.open(&args.url).await?;
    let mut backups = Vec::new();
    if args.at.is_none() {
        backups = session.with_progress(store.list()).await.map_err(exit_with_state(""))?;
    }
    if backups.is_empty() {
        backups.push(session.with_progress(store.find(args.at.as_ref().unwrap_or(&At::Newest))).await);
    }

    let mut intact = Vec::new();
    let mut errors = Vec::new();
    for backup in backups {
        let id = backup.as_ref().ok().filter(|_| args.at.is_none()).map(|backup| backup.id.clone());
        match session.with_progress(verify_backup(&store, backup, args.reading.has_identity())).await {
            Err(Error::Store(_)) if is_removed(&store, id.as_deref()).await => {
                eprintln!("kv: backup {} was removed meanwhile", id.unwrap_or_default());
            }
            Ok((backup, keys)) if output.format == Format::Json => {
                intact.push(json!({ "id": backup.id, "keys": keys }))
            }
            Ok((backup, keys)) => {
                let verification = keys.map_or_else(|| "hashes only; its content needs --identity".to_owned(), counted);
                output.line(format!("OK  {}: {verification}", name(&backup)))?;
            }
            Err(error @ (Error::Damaged(_) | Error::Invalid(_))) => errors.push(error),
            Err(error) => return report_errors([errors, vec![error]].concat(), ""),
        }
    }

    if output.format == Format::Json {
        output.line(json!({ "whole": intact }))?;
    }
    let is_corrupt = errors.iter().any(|error| matches!(error, Error::Damaged(_)));
    report_errors(errors, if is_corrupt { CORRUPTION_ADVICE } else { "" })
}

/// Verifies a backup and returns it with its key count. For an encrypted backup without a decryption key, only the file
/// hashes are checked and the count is `None`.
async fn verify_backup(
    store: &Store,
    backup: Result<Backup, Error>,
    has_identity: bool,
) -> Result<(Backup, Option<u64>), Error> {
    let backup = backup?;
    match backup.is_encrypted && !has_identity {
        true => store.verify_hashes(&backup).await.map(|()| (backup, None)),
        false => store.verify(&backup).await.map(|verified| (backup, Some(verified.keys()))),
    }
}

async fn is_removed(store: &Store, id: Option<&str>) -> bool {
    let Some(id) = id else { return false };
    matches!(store.find(&At::Id(id.to_owned())).await, Err(Error::Invalid(_)))
}
