//! `restore`: proves a backup, says what it would overwrite, and writes it.

use std::{
    ffi::OsString,
    io::{self, IsTerminal},
    path::PathBuf,
};

use kv_client::{Client, console::counted};
use serde_json::json;

use super::{
    name,
    session::{Session, StoreTimeout, URLS, stopped},
};
use crate::{
    backup::{At, Error, Preview, Verified, cancel_restore, check_restore},
    input,
    options::Common,
    output::{Format, Output, exit::Exit, progress, shown},
};

const UNCHANGED: &str = "Nothing was written.";

/// Restores a backup.
#[derive(Debug, clap::Args)]
#[command(after_help = URLS)]
pub(crate) struct Restore {
    /// Where the backups are kept
    #[arg(required_unless_present = "cancel")]
    url: Option<String>,
    /// The backup with this id, or the last one up to this time in UTC; by default the newest
    #[arg(long, value_name = "TIME|ID")]
    at: Option<At>,
    /// Write the keys with this prefix into a cluster that has keys and goes on serving; '' for all
    #[arg(long)]
    prefix: Option<OsString>,
    /// The file with the secret key of age, for an encrypted backup
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Also add the backup's users that the cluster lacks, with their tokens of that time
    #[arg(long)]
    with_users: bool,
    /// Overwrite keys and add users without a question
    #[arg(long)]
    yes: bool,
    /// Give up an interrupted restore, and serve the keys that it has written
    #[arg(long, conflicts_with_all = ["at", "prefix", "with_users"])]
    cancel: bool,
    #[command(flatten)]
    timeout: StoreTimeout,
}

pub(crate) async fn run(common: &Common, wanted: Restore, output: &Output) -> Result<(), Exit> {
    let Some(url) = wanted.url.as_ref().filter(|_| !wanted.cancel) else { return cancel(common, output).await };
    let session = Session::new(&wanted.timeout, wanted.identity.as_deref())?;
    let store = session.open(url).await?;
    let (client, prefix) = (common.connect().await?, wanted.prefix.as_ref().map(|prefix| prefix.as_encoded_bytes()));
    let (cluster, at) = (client.cluster_id().await?, wanted.at.unwrap_or_default());
    let backup = store.find_for(&at, cluster).await.map_err(unchanged)?;
    if prefix.is_none() {
        check_restore(&client, &backup).await.map_err(unchanged)?;
    }
    match store.pin(&backup).await {
        Err(Error::Store(cause)) => {
            eprintln!("kv: {cause}\n    So `kv backup --keep` could remove this backup meanwhile.")
        }
        pinned => pinned.map_err(unchanged)?,
    }
    let verified = session.follow(store.verify(&backup)).await.map_err(unchanged)?;
    let is_foreign = cluster != backup.cluster;
    let origin = if is_foreign { format!("another cluster, {}", backup.cluster) } else { "this cluster".to_owned() };
    eprintln!("{} is whole: {} of {origin}", name(&backup), counted(verified.keys()));

    let (mut keys, mut must_ask) = (verified.keys(), false);
    if let Some(prefix) = prefix {
        let preview = session.follow(verified.preview(&client, prefix)).await.map_err(unchanged)?;
        tell_preview(&preview);
        (keys, must_ask) = (preview.keys, is_foreign || preview.overwritten + preview.other_ttls > 0);
    }
    // Only the users may be wanted. But an empty backup must not pass for the one that brings the keys back.
    let is_for_users = wanted.with_users && (verified.keys() > 0 || matches!(at, At::Id(_)));
    if keys == 0 && !is_for_users {
        let advice = "if it was taken after they were lost, choose an earlier one of `kv backup list` with --at";
        return Err(unchanged(Error::Invalid(format!("the backup has no keys to restore; {advice}"))));
    }
    must_ask |= wanted.with_users && tell_users(&client, &verified).await?;
    if must_ask && !wanted.yes {
        ask()?;
    }

    let writing = async {
        if wanted.with_users && prefix.is_none() {
            verified.begin_restore(&client).await?;
        }
        // Users come first: once all keys are there, the same command would be refused.
        let users = if wanted.with_users { verified.restore_users(&client).await? } else { Vec::new() };
        match prefix {
            Some(prefix) => Ok((verified.restore_prefix(&client, prefix).await?, users)),
            None => Ok((verified.restore(&client).await?, users)),
        }
    };
    let state = match prefix {
        Some(_) => "Some keys may be written. The same command writes all again.",
        None => {
            "A restore that has begun keeps clients out. The same command goes on with it, and `kv restore --cancel` gives it up."
        }
    };
    let (written, users) = session.follow_to_its_end(writing).await.map_err(stopped(state))?;
    match output.format {
        Format::Json => output.line(json!({ "id": backup.id, "written": written, "users": users })),
        _ if users.is_empty() => output.line(format!("OK  {} written", counted(written))),
        _ => output.line(format!("OK  {} written; users added: {}", counted(written), users.join(", "))),
    }
}

async fn cancel(common: &Common, output: &Output) -> Result<(), Exit> {
    let message = match cancel_restore(&common.connect().await?).await.map_err(stopped("Run the command again."))? {
        true => "the restore is cancelled; the cluster serves the part of the backup that was written",
        false => "no restore is under way",
    };
    progress::report(message, true, output)
}

fn unchanged(error: Error) -> Exit {
    match error {
        Error::Damaged(_) => stopped(
            "Nothing was written. `kv backup verify` shows which backups are whole; choose one with --at.",
        )(error),
        _ => stopped(UNCHANGED)(error),
    }
}

fn tell_preview(Preview { keys, overwritten, examples, other_ttls }: &Preview) {
    eprintln!(
        "it has {} with this prefix, and would overwrite other values of {}",
        counted(*keys),
        counted(*overwritten)
    );
    examples.iter().for_each(|key| eprintln!("  {}", shown(key)));
    if let more @ 1.. = overwritten - examples.len() as u64 {
        eprintln!("  and {more} more");
    }
    if *other_ttls > 0 {
        eprintln!("it would change only the time to live of {}", counted(*other_ttls));
    }
}

/// Lists the users that would be added. Returns whether there are any.
async fn tell_users(client: &Client, verified: &Verified) -> Result<bool, Exit> {
    let present = client.admin().users().await.map_err(|error| unchanged(error.into()))?;
    let mut users = verified.users();
    users.retain(|(name, _)| present.users.iter().all(|user| user.name != *name));
    eprintln!("users that come back with their old tokens, even if they were revoked since: {}", users.len());
    users.iter().for_each(|(name, rights)| eprintln!("  {}: {rights}", shown(name.as_bytes())));
    if !present.is_enabled {
        eprintln!("authentication is off in this cluster, and stays so until `kv auth enable`");
    }
    Ok(!users.is_empty())
}

fn ask() -> Result<(), Exit> {
    if !io::stdin().is_terminal() {
        return Err(Exit::Usage("nothing was written; agree to the above with --yes".to_owned()));
    }
    if input::agrees("Restore?") { Ok(()) } else { Err(Exit::Failure("nothing was written".to_owned())) }
}
