//! `backup URL`: takes a backup.

use std::{path::Path, time::Duration};

use kv_client::{
    admin::format::size,
    backup::{BYTES_PER_SECOND_DEFAULT, BackupOptions, Retention, Store, Taken},
};
use serde_json::json;

use super::{
    as_json, name,
    periodic::{self, PeriodicBackup},
    prune::Rules,
    session::{Session, exit_with_state},
};
use crate::{
    options::{Common, typed},
    output::{Format, Output, exit::Exit, log},
};

/// Exit code for a backup that completed, but whose pruning or protection step failed. It is distinct so that scripts
/// don't immediately retake the backup.
const EXIT_NOT_PRUNED: u8 = 9;
pub(super) const NO_BACKUP_MESSAGE: &str =
    "No backup was made. Earlier ones are intact, and the next one reuses the files that were copied.";

const SUBCOMMANDS: [&str; 7] = ["list", "verify", "scan", "get", "protect", "prune", "remove"];
/// Subcommand names from other tools that users might try with `kv backup`. They are rejected instead of being treated
/// as a new backup directory.
const GUESSED_SUBCOMMANDS: &str = "abort add cancel cat check clean cleanup config create del delete describe diff du dump expire \
    export find forget gc history import info init inspect keys ls log logs make now purge read repair restore rm run \
    save schedule show size start stat state stats status stop take test unlock validate version view";

#[derive(Debug, clap::Args)]
pub(super) struct Take {
    /// The directory or object store URL of the backups
    #[arg(required = true)]
    url: Option<String>,
    /// Keep running and start a backup at this interval, such as 10s; failed backups are reported and retried
    ///
    /// Backups never overlap. A failed backup is retried after the interval or after one minute, whichever is shorter,
    /// and each attempt picks up renewed certificates. Old backups are pruned every five minutes, or after every N
    /// backups with --keep N if that comes sooner.
    ///
    /// While a backup holds the store's lock, `kv backup protect`, `prune` and `remove` exit with code 5 and must be
    /// retried. If the cluster loses its quorum, the first affected backup holds the lock for a minute.
    ///
    /// The command exits with code 0 on SIGTERM or Ctrl-C, and with 1 if its output is a closed pipe. Before the first
    /// successful backup, a usage error exits with 2 and a permission error with 7. It also exits with 2 if a recovery
    /// has excluded the nodes that it is connected to.
    #[arg(long, value_name = "DURATION", value_parser = periodic::interval, conflicts_with_all = ["protect", "full"])]
    every: Option<Duration>,
    #[command(flatten)]
    rules: Rules,
    /// Keep this backup until you delete it with `kv backup remove`
    #[arg(long)]
    protect: bool,
    /// Copy all files again, instead of sharing unchanged files with earlier backups
    #[arg(long)]
    full: bool,
    /// Encrypt to this age public key (age1...); may be repeated
    #[arg(long, value_name = "RECIPIENT")]
    encrypt_to: Vec<String>,
    /// Take an unencrypted backup even though the previous backup is encrypted
    #[arg(long, conflicts_with = "encrypt_to")]
    no_encryption: bool,
    /// Maximum rate at which data is read from the nodes, or 0 for no limit [default: 64MiB, and no limit while the
    /// cluster is idle]
    ///
    /// The default limit applies once a node serves more than about ten requests per second. An explicit limit also
    /// applies to an idle cluster.
    #[arg(long, value_name = "SIZE", value_parser = typed::size)]
    bytes_per_second: Option<u64>,
}

impl Take {
    pub(super) fn has_rules(&self) -> bool {
        self.rules.retention() != Retention::default()
    }
}

pub(super) async fn run(common: &Common, args: Take, session: Session, output: &Output) -> Result<(), Exit> {
    let url = args.url.unwrap_or_default();
    if is_meant_as_subcommand(&url) && !Path::new(&url).is_dir() {
        return Err(Exit::Usage(format!(
            "`kv backup` has no subcommand `{url}`, but {}. `kv status` shows the time of the last backup.\n    \
             To back up into a new directory of this name, write ./{url}",
            SUBCOMMANDS.join(", ")
        )));
    }
    let mut options = BackupOptions::default();
    options.retention = args.rules.retention();
    options.recipients = args.encrypt_to;
    options.stays_encrypted = !args.no_encryption;
    options.is_full = args.full;
    options.is_protected = args.protect;
    options.bytes_per_second = args.bytes_per_second.unwrap_or(BYTES_PER_SECOND_DEFAULT);
    options.is_unlimited_while_idle = args.bytes_per_second.is_none();
    if let Some(interval) = args.every {
        let series = PeriodicBackup { common, session: &session, url: &url, options: &options };
        return Box::pin(series.run(interval, output)).await;
    }

    let client = common.connect().await?;
    let taking = async { Store::create(&url, session.options.clone()).await?.back_up(&client, &options).await };
    let taken = session.with_progress_and_cleanup(taking).await.map_err(exit_with_state(NO_BACKUP_MESSAGE))?;
    print_result(&taken, output)?;
    check_pruned(&taken, &options)
}

/// Fails if a completed backup could not be protected as requested, or if older backups could not be pruned.
pub(super) fn check_pruned(taken: &Taken, options: &BackupOptions) -> Result<(), Exit> {
    let state = if options.is_protected && !taken.backup.is_protected {
        format!("The backup is whole, but not protected. Run `kv backup protect URL {}`.", taken.backup.id)
    } else {
        "The backup is whole, but older ones or their files were not removed. The next backup retries that.".to_owned()
    };
    taken
        .removed
        .clone()
        .map(drop)
        .map_err(|error| Exit::Status(EXIT_NOT_PRUNED, Some(format!("{error}\n    {state}"))))
}

/// Returns whether `word`, an argument of `kv backup`, looks like a mistyped or nonexistent subcommand rather than a
/// directory name. Without this check, a typo would back up the whole cluster into a new directory.
fn is_meant_as_subcommand(word: &str) -> bool {
    let word = word.to_ascii_lowercase();
    let is_typo_of = |known: &str| known.len() > 3 && strsim::damerau_levenshtein(&word, known) == 1;
    let is_known = SUBCOMMANDS.into_iter().chain(GUESSED_SUBCOMMANDS.split(' ')).any(|known| known == word);
    // `last` and `project` are one typo away from `list` and `protect`, but are plausible directory names.
    let is_typo = !["last", "project"].contains(&word.as_str())
        && SUBCOMMANDS.into_iter().chain(["status", "restore"]).any(is_typo_of);
    is_known || (is_typo && word.bytes().all(|byte| byte.is_ascii_alphabetic()))
}

pub(super) fn print_result(taken: &Taken, output: &Output) -> Result<(), Exit> {
    if !taken.is_noted {
        log("kv: the cluster did not record the backup's time, so `kv status` does not show it");
    }
    let removed = taken.removed.clone().unwrap_or(0);
    if output.format == Format::Json {
        let mut object = as_json(&taken.backup);
        object["sent_bytes"] = json!(taken.sent_bytes);
        object["pause_ms"] = json!(taken.pause.as_millis());
        object["removed"] = json!(removed);
        return output.line(object);
    }

    let older = if removed > 0 { format!("; {removed} older removed") } else { String::new() };
    let protected = if taken.backup.is_protected { "; protected" } else { "" };
    let [stored, sent] = [taken.backup.stored_bytes, taken.sent_bytes].map(size);
    output.line(format!("OK  {}: {stored}, {sent} of it sent{protected}{older}", name(&taken.backup)))
}
