//! `backup`, `backup list` and `backup verify`.

pub(crate) mod restore;
mod session;

use std::{num::NonZeroUsize, path::PathBuf};

use kv_client::{admin::format::size, console::counted};
use serde_json::{Value, json};

use self::session::{Session, StoreTimeout, URLS, stopped};
use crate::{
    backup::{At, BYTES_PER_SECOND_DEFAULT, Backup, BackupOptions, Error, Store, Taken},
    options::Common,
    output::{Format, Output, exit::Exit, table},
};

/// The exit code of a backup that is whole, and so must not be taken again at once.
const NOT_PRUNED: u8 = 9;

/// Takes a backup, or looks at those of a store.
#[derive(Debug, clap::Args)]
#[command(subcommand_negates_reqs = true, after_help = URLS)]
pub(crate) struct BackupCommand {
    /// Where the backups are kept
    #[arg(required = true)]
    url: Option<String>,
    /// Afterwards keep only the newest N backups of this cluster
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Encrypt to this public key of age, age1...; may be repeated
    #[arg(long, value_name = "RECIPIENT")]
    encrypt_to: Vec<String>,
    /// The rate at which the nodes are read; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = BYTES_PER_SECOND_DEFAULT)]
    bytes_per_second: u64,
    #[command(flatten)]
    timeout: StoreTimeout,
    #[command(subcommand)]
    look: Option<Look>,
}

#[derive(Debug, clap::Subcommand)]
enum Look {
    /// List the backups; needs no cluster
    List {
        /// Where the backups are kept
        url: String,
    },
    /// Read all backups, and prove their hashes and digests; needs no cluster
    Verify {
        /// Where the backups are kept
        url: String,
        /// Only the backup with this id, or the last one up to this time in UTC
        #[arg(long, value_name = "TIME|ID")]
        at: Option<At>,
        /// The file with the secret key of age; without it only the hashes of an encrypted backup are proven
        #[arg(long, value_name = "FILE")]
        identity: Option<PathBuf>,
    },
}

pub(crate) async fn run(common: &Common, command: BackupCommand, output: &Output) -> Result<(), Exit> {
    match &command.look {
        None => take(common, command, output).await,
        Some(Look::List { url }) => list(&Session::new(&command.timeout, None)?.open(url).await?, output).await,
        Some(Look::Verify { url, at, identity }) => {
            let session = Session::new(&command.timeout, identity.as_deref())?;
            verify(&session, &session.open(url).await?, at.as_ref(), identity.is_some(), output).await
        }
    }
}

async fn take(common: &Common, command: BackupCommand, output: &Output) -> Result<(), Exit> {
    let (client, session) = (common.connect().await?, Session::new(&command.timeout, None)?);
    let BackupCommand { url, keep, encrypt_to: recipients, bytes_per_second, .. } = command;
    let (url, options) = (url.unwrap_or_default(), BackupOptions { keep, recipients, bytes_per_second });
    let taking = async { Store::create(&url, session.options.clone()).await?.back_up(&client, &options).await };
    let state = "No backup was made. Earlier ones are whole, and the next one uses the files that were copied.";
    let Taken { backup, sent_bytes, pause, removed, is_noted, .. } =
        session.follow_to_its_end(taking).await.map_err(stopped(state))?;
    if !is_noted {
        eprintln!("kv: the cluster has not noted the backup's time, so `kv status` does not show it");
    }
    let count = removed.clone().unwrap_or(0);
    if output.format == Format::Json {
        let mut object = as_json(&backup);
        (object["sent_bytes"], object["pause_ms"], object["removed"]) =
            (json!(sent_bytes), json!(pause.as_millis()), json!(count));
        output.line(object)?;
    } else {
        let older = if count > 0 { format!("; {count} older removed") } else { String::new() };
        output.line(format!(
            "OK  {}: {}, {} of it sent{older}",
            name(&backup),
            size(backup.stored_bytes),
            size(sent_bytes)
        ))?;
    }
    let state = "The backup is whole, but older ones or their files are not removed. The next backup tries that again.";
    removed.map(drop).map_err(|error| Exit::Status(NOT_PRUNED, Some(format!("{error}\n    {state}"))))
}

async fn list(store: &Store, output: &Output) -> Result<(), Exit> {
    let listed = store.list().await.map_err(stopped(""))?;
    let rows = listed.iter().flatten().map(|backup| {
        let encrypted = if backup.is_encrypted { "yes" } else { "no" }.to_owned();
        let [data, stored] = [backup.data_bytes, backup.stored_bytes].map(size);
        [time(backup), backup.id.clone(), data, stored, encrypted, backup.cluster.to_string()]
    });
    match output.format {
        Format::Json => output.line(json!({ "backups": listed.iter().flatten().map(as_json).collect::<Vec<_>>() }))?,
        Format::Table => output.line(table(["TIME", "ID", "DATA", "FILES", "ENCRYPTED", "CLUSTER"], rows.collect()))?,
        Format::Raw => rows.into_iter().try_for_each(|row| output.line(row.join("\t")))?,
    }
    end(listed.into_iter().filter_map(Result::err).collect())
}

async fn verify(
    session: &Session,
    store: &Store,
    at: Option<&At>,
    has_identity: bool,
    output: &Output,
) -> Result<(), Exit> {
    let mut backups = if at.is_none() { store.list().await.map_err(stopped(""))? } else { Vec::new() };
    if backups.is_empty() {
        backups.push(store.find(at.unwrap_or(&At::Newest)).await);
    }
    let (mut whole, mut errors) = (Vec::new(), Vec::new());
    for backup in backups {
        let id = backup.as_ref().ok().filter(|_| at.is_none()).map(|backup| backup.id.clone());
        let verifying = async {
            let backup = backup?;
            match backup.is_encrypted && !has_identity {
                true => store.verify_hashes(&backup).await.map(|()| (backup, None)),
                false => store.verify(&backup).await.map(|verified| (backup, Some(verified.keys()))),
            }
        };
        match session.follow(verifying).await {
            // `--keep` removes a backup's manifest before its files.
            Err(Error::Damaged(_)) if is_removed(store, id.as_deref()).await => {
                eprintln!("kv: backup {} was removed meanwhile", id.unwrap_or_default());
            }
            Ok((backup, keys)) if output.format == Format::Json => whole.push(json!({ "id": backup.id, "keys": keys })),
            Ok((backup, keys)) => {
                let proven = keys.map_or_else(|| "hashes only; its content needs --identity".to_owned(), counted);
                output.line(format!("OK  {}: {proven}", name(&backup)))?;
            }
            Err(error @ (Error::Damaged(_) | Error::Invalid(_))) => errors.push(error),
            Err(error) => return end([errors, vec![error]].concat()),
        }
    }
    if output.format == Format::Json {
        output.line(json!({ "whole": whole }))?;
    }
    end(errors)
}

async fn is_removed(store: &Store, id: Option<&str>) -> bool {
    let Some(id) = id else { return false };
    matches!(store.find(&At::Id(id.to_owned())).await, Err(Error::Invalid(_)))
}

/// Tells all errors, and ends with the last.
fn end(mut errors: Vec<Error>) -> Result<(), Exit> {
    let last = errors.pop();
    errors.iter().for_each(|error| eprintln!("kv: {error}"));
    last.map_or(Ok(()), Err).map_err(stopped(""))
}

fn time(backup: &Backup) -> String {
    humantime::format_rfc3339_seconds(backup.time).to_string()
}

fn name(backup: &Backup) -> String {
    format!("backup {} of {}", backup.id, time(backup))
}

fn as_json(backup: &Backup) -> Value {
    json!({
        "id": backup.id, "time": time(backup), "cluster": backup.cluster.to_string(),
        "data_bytes": backup.data_bytes, "stored_bytes": backup.stored_bytes, "encrypted": backup.is_encrypted,
    })
}
