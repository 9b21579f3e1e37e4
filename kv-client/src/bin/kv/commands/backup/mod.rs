//! The `kv backup` command and its subcommands.

mod inspect;
mod periodic;
mod prune;
pub(crate) mod restore;
mod session;
mod take;
pub(crate) mod undo;
mod verify;

use kv_client::{
    admin::format::size,
    backup::{Backup, Error},
};
use serde_json::{Value, json};

use self::session::{Session, StoreTimeout, URLS, exit_with_state};
use crate::{
    options::Common,
    output::{Format, Output, exit::Exit, table},
};

/// Arguments of `kv backup`, which takes a backup or, with a subcommand, manages existing backups.
#[derive(Debug, clap::Args)]
#[command(subcommand_negates_reqs = true, after_help = URLS)]
pub(crate) struct BackupCommand {
    #[command(flatten)]
    take: take::Take,
    #[command(flatten)]
    timeout: StoreTimeout,
    #[command(subcommand)]
    on_store: Option<StoreCommand>,
}

/// The subcommands of `kv backup`. They operate on the backup store alone and need no cluster.
#[derive(Debug, clap::Subcommand)]
enum StoreCommand {
    /// List the backups; needs no cluster
    List {
        /// The directory or object store URL of the backups
        url: String,
    },
    /// Read all backups, and check their hashes and digests; needs no cluster
    Verify(verify::Verify),
    /// List a backup's keys and values, shard by shard; needs no cluster
    Scan(inspect::Scan),
    /// Read a key from a backup; needs no cluster
    Get(inspect::Get),
    /// Protect a backup from pruning by the --keep options; needs no cluster
    Protect(prune::Protect),
    /// Remove backups that no retention rule keeps, and unreferenced files; needs no cluster
    Prune(prune::Prune),
    /// Remove backups by id, along with the files that only they use; needs no cluster
    Remove(prune::Remove),
}

pub(crate) async fn run(common: &Common, command: BackupCommand, output: &Output) -> Result<(), Exit> {
    let session = Session::new(&command.timeout);
    let Some(on_store) = command.on_store else { return take::run(common, command.take, session, output).await };
    match on_store {
        StoreCommand::List { url } => list(&session, &url, output).await,
        StoreCommand::Verify(wanted) => verify::run(session, wanted, output).await,
        StoreCommand::Scan(wanted) => inspect::scan(session, wanted, output).await,
        StoreCommand::Get(wanted) => inspect::get(session, wanted, output).await,
        StoreCommand::Protect(wanted) => prune::protect(&session, wanted, output).await,
        StoreCommand::Prune(_) | StoreCommand::Remove(_) if command.take.has_rules() => {
            Err(Exit::Usage("nothing was removed: write the rules after `prune`".to_owned()))
        }
        StoreCommand::Prune(wanted) => prune::prune(&session, wanted, output).await,
        StoreCommand::Remove(wanted) => prune::remove(&session, wanted, output).await,
    }
}

async fn list(session: &Session, url: &str, output: &Output) -> Result<(), Exit> {
    let store = session.open(url).await?;
    let listed = session.with_progress(store.list()).await.map_err(exit_with_state(""))?;
    let rows = listed.iter().flatten().map(|backup| {
        let encrypted = if backup.is_encrypted { "yes" } else { "no" }.to_owned();
        let protected = if backup.is_protected { "yes" } else { "no" }.to_owned();
        let [data, stored] = [backup.data_bytes, backup.stored_bytes].map(size);
        [time(backup), backup.id.clone(), data, stored, encrypted, backup.cluster.to_string(), protected]
    });

    match output.format {
        Format::Json => output.line(json!({ "backups": listed.iter().flatten().map(as_json).collect::<Vec<_>>() }))?,
        Format::Table => {
            output.line(table(["TIME", "ID", "DATA", "FILES", "ENCRYPTED", "CLUSTER", "PROTECTED"], rows.collect()))?
        }
        // Omit the PROTECTED column, because scripts rely on the cluster id being the last field.
        Format::Raw => rows.into_iter().try_for_each(|[row @ .., _]| output.line(row.join("\t")))?,
    }
    report_errors(listed.into_iter().filter_map(Result::err).collect(), "")
}

/// Prints all errors except the last to standard error. Returns the last error as an `Exit`, with `advice` appended to
/// its message, or `Ok` if there are no errors.
fn report_errors(mut errors: Vec<Error>, advice: &str) -> Result<(), Exit> {
    let last = errors.pop();
    errors.iter().for_each(|error| eprintln!("kv: {error}"));
    last.map_or(Ok(()), Err).map_err(exit_with_state(advice))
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
        "protected": backup.is_protected,
    })
}
