//! `backup prune`, `backup protect` and `backup remove`, and the retention options shared by `backup` and
//! `backup prune`.

use std::num::NonZeroUsize;

use kv_client::{
    admin::format::{count, size},
    backup::{At, Pruned, Retention},
};
use serde_json::json;

use super::{
    as_json, name,
    session::{Session, exit_with_state},
};
use crate::output::{Format, Output, exit::Exit};

const REMAINING_INTACT_MESSAGE: &str = "The remaining backups are intact.";

const PRUNE_RULES: &str = "\
Without a --keep option all backups stay, and only files that none of them needs are removed. If several clusters \
share the store, the options apply to each cluster separately.

Pruning always keeps protected backups, each cluster's newest intact backup that contains keys, and any backup that a \
restore or undo started to use in the last two days, if that command could write to the store. It keeps the oldest \
backup until each hourly, daily, weekly and monthly option has its N periods. If a kept backup is corrupt or misdated, \
it also keeps the backup that the options would otherwise select.

The same rules apply when `kv backup` prunes. If the store is full, `kv backup` with a --keep option prunes it and \
retries the backup once.";

/// Retention options, which determine the backups to keep for each cluster.
#[derive(Debug, clap::Args)]
pub(super) struct Rules {
    /// Keep each cluster's newest N backups, and remove any backup that no --keep option retains
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<NonZeroUsize>)]
    keep: Option<NonZeroUsize>,
    /// Keep the last backup of each hour, for the last N hours that have a backup
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<NonZeroUsize>)]
    keep_hourly: Option<NonZeroUsize>,
    /// Keep the last backup of each day (UTC), for the last N days that have a backup
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<NonZeroUsize>)]
    keep_daily: Option<NonZeroUsize>,
    /// Keep the last backup of each week, for the last N weeks that have a backup
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<NonZeroUsize>)]
    keep_weekly: Option<NonZeroUsize>,
    /// Keep the last backup of each month, for the last N months that have a backup
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<NonZeroUsize>)]
    keep_monthly: Option<NonZeroUsize>,
}

impl Rules {
    pub(super) fn retention(&self) -> Retention {
        let number = |rule: Option<NonZeroUsize>| rule.map_or(0, NonZeroUsize::get);
        let mut retention = Retention::default();
        retention.last = number(self.keep);
        retention.hourly = number(self.keep_hourly);
        retention.daily = number(self.keep_daily);
        retention.weekly = number(self.keep_weekly);
        retention.monthly = number(self.keep_monthly);
        retention
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = PRUNE_RULES)]
pub(super) struct Prune {
    /// The directory or object store URL of the backups
    url: String,
    #[command(flatten)]
    rules: Rules,
    /// Show what would be removed, without removing anything
    #[arg(long)]
    dry_run: bool,
    /// Also remove orphaned data files, whose manifests went missing from the store's backups/ directory; a normal
    /// prune keeps them for 30 days
    ///
    /// Without this option, `prune` removes nothing and exits with code 5 if the store has data files but no manifests,
    /// or if a protected backup's manifest is missing. A new backup to a store without manifests succeeds with a
    /// warning, and starts the 30 days.
    #[arg(long, conflicts_with = "dry_run")]
    orphans: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Remove {
    /// The directory or object store URL of the backups
    url: String,
    /// The ids of the backups to remove; each can be abbreviated to its first four or more digits
    #[arg(required = true, value_name = "ID", value_parser = id)]
    ids: Vec<String>,
    /// Remove a backup even if a restore from it started in the last two days
    #[arg(long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Protect {
    /// The directory or object store URL of the backups
    url: String,
    /// The backup to protect: an id, `newest`, or a time, which selects the last backup up to then
    #[arg(value_name = "TIME|ID")]
    at: At,
}

fn id(text: &str) -> Result<String, &'static str> {
    match text.parse() {
        Ok(At::Id(id)) => Ok(id),
        _ => Err("write 4 to 16 digits of an id, as `kv backup list` shows it"),
    }
}

pub(super) async fn prune(session: &Session, wanted: Prune, output: &Output) -> Result<(), Exit> {
    let store = session.open(&wanted.url).await?;
    let retention = wanted.rules.retention();
    let pruning = async {
        if wanted.dry_run {
            store.preview_prune(&retention).await
        } else if wanted.orphans {
            store.prune_with_orphans(&retention).await
        } else {
            store.prune(&retention).await
        }
    };
    let pruned = session.with_progress_and_cleanup(pruning).await.map_err(exit_with_state(REMAINING_INTACT_MESSAGE))?;
    print_result(&pruned, wanted.dry_run, output)
}

pub(super) async fn protect(session: &Session, wanted: Protect, output: &Output) -> Result<(), Exit> {
    let store = session.open(&wanted.url).await?;
    let backup = session.with_progress_and_cleanup(store.protect(&wanted.at)).await.map_err(exit_with_state(""))?;
    if output.format == Format::Json {
        return output.line(as_json(&backup));
    }
    output.line(format!("OK  {} stays until `kv backup remove` names it", name(&backup)))
}

pub(super) async fn remove(session: &Session, wanted: Remove, output: &Output) -> Result<(), Exit> {
    let store = session.open(&wanted.url).await?;
    let pruned = session.with_progress_and_cleanup(store.remove(&wanted.ids, wanted.force)).await;
    print_result(&pruned.map_err(exit_with_state("`kv backup list` shows the backups that are left."))?, false, output)
}

fn print_result(
    Pruned { removed, kept, freed_bytes, .. }: &Pruned,
    is_dry_run: bool,
    output: &Output,
) -> Result<(), Exit> {
    if output.format == Format::Json {
        return output
            .line(json!({ "removed": removed, "kept": kept, "freed_bytes": freed_bytes, "dry_run": is_dry_run }));
    }
    let verb = if is_dry_run { "would be removed" } else { "removed" };
    for id in removed {
        output.line(format!("backup {id} {verb}"))?;
    }
    let backups = count(removed.len() as u64, "backup");
    output.line(format!("OK  {backups} and {} of files {verb}; {kept} left", size(*freed_bytes)))
}
