//! `restore`: verifies a backup, reports what it would overwrite, and writes it to the cluster.

use std::{
    ffi::OsString,
    io::{self, IsTerminal},
};

use kv_client::{
    Client,
    backup::{At, Backup, Error, Plan, Preview, Selection, Store, Verified, cancel_restore, check_restore},
    console::counted,
    import::parse_added_prefix,
};
use serde_json::json;

use super::{
    name,
    session::{ReadOptions, Session, StoreTimeout, URLS, exit_with_state},
};
use crate::{
    input,
    options::Common,
    output::{Format, Output, exit::Exit, progress, shown},
};

const UNCHANGED: &str = "Nothing was written.";

/// Arguments of `kv restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = URLS)]
pub(crate) struct Restore {
    /// The directory or object store URL of the backups
    #[arg(required_unless_present = "cancel")]
    url: Option<String>,
    /// The backup to restore, by id, time (with Z or an offset) or age such as 5m; a time or age selects the last
    /// backup up to then. Defaults to the newest
    ///
    /// A backup's time comes from the clock of the machine that took it, and the backup can include slightly later
    /// writes. Suppose that a backup listed at 03:00:07 may include writes up to 03:00:10. Asking for exactly 03:00:07
    /// selects it, with a warning. Asking for 03:00:08 selects an earlier backup, also with a warning.
    #[arg(long, value_name = "TIME|ID")]
    at: Option<At>,
    /// Restore the keys with this prefix into a live cluster; '' for all keys
    #[arg(long)]
    prefix: Option<OsString>,
    /// Restore this key into a live cluster; if the key names a blob, the blob's data is restored too
    #[arg(long, conflicts_with = "prefix")]
    key: Option<OsString>,
    /// Restore only the keys that are missing from a live cluster
    ///
    /// Without --prefix or --key, this restores every missing key.
    #[arg(long)]
    only_missing: bool,
    /// Keep the keys under the prefix that the backup doesn't have; without this option, nothing is written if there
    /// are any
    ///
    /// Such keys can contradict the restored ones, for example in an index. To get exactly the backup's keys, delete
    /// the prefix first, or use `kv undo`.
    #[arg(long, conflicts_with = "cancel")]
    keep_extra: bool,
    /// Put this prefix before every key, to restore a copy into a live cluster; topics and blobs are then skipped
    ///
    /// The prefix can't contain `{`, which would change hash tags, or overlap a reserved prefix. If a key would exceed
    /// 4 KiB, nothing is written. A copy of a WebSocket ticket grants no access.
    #[arg(long, value_name = "PREFIX", value_parser = parse_added_prefix, conflicts_with = "with_users")]
    add_prefix: Option<String>,
    /// Verify the backup and show what would be written, without writing anything
    #[arg(long)]
    dry_run: bool,
    /// Restore the intact shards of a corrupt backup, and report what was skipped
    ///
    /// If a corrupt shard recorded the outcome of a transaction that was committing during the backup, the keys that
    /// the transaction had not finished writing get the values that they had before it.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    reading: ReadOptions,
    /// Also restore users that are missing from the cluster, with the tokens they had at backup time
    #[arg(long)]
    with_users: bool,
    /// Start new revisions and fencing tokens at this number or higher, in a full restore or one from another cluster.
    /// This is required if the backup's revisions are ahead of this machine's clock
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<u64>, conflicts_with = "cancel")]
    min_revision: Option<u64>,
    /// Overwrite keys and add users without asking for confirmation
    #[arg(long)]
    yes: bool,
    /// Abandon an interrupted restore, and start serving the keys restored so far
    #[arg(long, conflicts_with_all = ["at", "prefix", "key", "only_missing", "dry_run", "skip_damaged", "with_users"])]
    #[arg(conflicts_with = "add_prefix")]
    cancel: bool,
    #[command(flatten)]
    timeout: StoreTimeout,
}

impl Restore {
    /// Returns the keys to restore into a live cluster, or `None` for a full restore into an empty cluster.
    fn selection(&self) -> Option<Selection> {
        let selection = match (&self.key, &self.prefix) {
            (Some(key), _) => Selection::key(key.as_encoded_bytes()),
            (_, Some(prefix)) => Selection::prefix(prefix.as_encoded_bytes()),
            _ if self.only_missing || self.add_prefix.is_some() => Selection::prefix(""),
            _ => return None,
        };
        let selection = selection.with_added_prefix(self.add_prefix.clone());
        Some(if self.only_missing { selection.only_missing() } else { selection })
    }
}

/// A restore whose backup has been chosen and verified, but which has not written anything yet.
struct PreparedRestore {
    backup: Backup,
    verified: Verified,
    /// The plan for restoring into a live cluster. `None` for a full restore into an empty cluster.
    plan: Option<Plan>,
    is_foreign: bool,
}

pub(crate) async fn run(common: &Common, args: Restore, output: &Output) -> Result<(), Exit> {
    let Some(url) = args.url.as_ref().filter(|_| !args.cancel) else { return cancel(common, output).await };
    let session = Session::new(&args.timeout).for_reading(&args.reading)?;
    let store = session.open(url).await?;
    let client = common.connect().await?;

    let prepared = prepare(&session, &store, &client, &args).await.map_err(exit_unchanged)?;
    prepared.check_has_keys(&args).map_err(exit_unchanged)?;
    let new_users = if args.with_users { print_new_users(&client, &prepared.verified).await? } else { Vec::new() };
    if args.dry_run {
        return prepared.print_dry_run(&args, &new_users, output);
    }
    prepared.check_extra_keys(&args)?;
    if (prepared.needs_confirmation() || !new_users.is_empty()) && !args.yes {
        confirm(&prepared.backup)?;
    }

    // Include the backup id in the advice. By the time of a retry, the newest backup may be of the half-restored
    // cluster.
    let id = &prepared.backup.id;
    let state = match prepared.plan {
        Some(_) => format!("Some keys may have been written. The same command writes them all again, with --at {id}."),
        None => format!(
            "A restore that has begun keeps clients out. The same command goes on with it, with --at {id}, and `kv \
             restore --cancel` cancels it."
        ),
    };
    let writing = prepared.write(&client, args.with_users);
    let (written, users, mut left_out) =
        session.with_progress_and_cleanup(writing).await.map_err(exit_with_state(&state))?;
    // `--skip-damaged` accepts the loss of corrupt shards. Anything else that is left out makes the restore fail.
    left_out.extend(prepared.preview().iter().flat_map(|preview| preview.left_out.clone()));
    let incomplete = (!left_out.is_empty()).then(|| Exit::left_out(&left_out, written));
    left_out.extend_from_slice(prepared.verified.left_out());

    if output.format == Format::Json {
        output.line(json!({ "id": id, "written": written, "users": users, "left_out": left_out }))?;
    } else if incomplete.is_none() {
        let users = if users.is_empty() { String::new() } else { format!("; users added: {}", users.join(", ")) };
        let rest = if left_out.is_empty() { "" } else { "; parts of the backup are left out, see above" };
        output.line(format!("OK  {} written{users}{rest}", counted(written)))?;
    }
    incomplete.map_or(Ok(()), Err)
}

/// Chooses and verifies the backup to restore, and compares it with the cluster's current contents.
async fn prepare(session: &Session, store: &Store, client: &Client, args: &Restore) -> Result<PreparedRestore, Error> {
    let cluster = client.cluster_id().await?;
    let selection = args.selection();
    let backup = session.with_progress(store.find_for(args.at.as_ref().unwrap_or(&At::Newest), cluster)).await?;
    if selection.is_none() {
        check_restore(client, &backup).await?;
    }
    if !args.dry_run {
        match session.with_progress(store.pin(&backup)).await {
            Err(Error::Store(cause)) => eprintln!("kv: {cause}\n    So a prune could remove this backup meanwhile."),
            pinned => pinned?,
        }
    }

    let verifying =
        async { if args.skip_damaged { store.salvage(&backup).await } else { store.verify(&backup).await } };
    let mut verified = session.with_progress(verifying).await?;
    if let Some(revision) = args.min_revision {
        verified = verified.with_min_revision(revision);
    }
    let is_foreign = cluster != backup.cluster;
    if selection.is_none() || is_foreign {
        verified.revision_floor()?;
    }
    let origin = if is_foreign { format!("another cluster, {}", backup.cluster) } else { "this cluster".to_owned() };
    let state = if verified.left_out().is_empty() { "is whole" } else { "is damaged, but has intact shards" };
    eprintln!("{} {state}: {} of {origin}", name(&backup), counted(verified.keys()));
    if !matches!(args.at, Some(At::Id(_))) {
        eprintln!("to repeat this restore or add to it, use --at {}", backup.id);
    }

    let mut prepared = PreparedRestore { backup, verified, plan: None, is_foreign };
    if let Some(selection) = selection {
        let plan = session.with_progress(prepared.verified.plan(client, selection)).await?;
        print_preview(plan.preview(), args);
        warn_if_no_effect(plan.preview());
        prepared.plan = Some(plan);
    } else {
        session.with_progress(prepared.verified.leave_out_torn_parts()).await?;
    }
    prepared.left_out().iter().for_each(|sentence| eprintln!("kv: {sentence}"));
    Ok(prepared)
}

impl PreparedRestore {
    fn preview(&self) -> Option<&Preview> {
        self.plan.as_ref().map(Plan::preview)
    }

    fn left_out(&self) -> Vec<String> {
        [self.verified.left_out(), self.preview().map_or(&[], |preview| &preview.left_out)].concat()
    }

    /// Fails if there are no keys to restore, so that restoring an empty backup is not mistaken for a successful
    /// recovery. An exception is made for `--with-users`, because the operator may only want to restore the user
    /// accounts.
    fn check_has_keys(&self, args: &Restore) -> Result<(), Error> {
        let keys = self.preview().map_or(self.verified.keys(), |preview| preview.keys);
        let is_for_users = args.with_users && (self.verified.keys() > 0 || matches!(args.at, Some(At::Id(_))));
        if keys > 0 || is_for_users {
            return Ok(());
        }
        Err(Error::Invalid(match self.left_out().is_empty() {
            true if args.prefix.as_ref().is_some_and(|prefix| prefix.as_encoded_bytes().contains(&b'*')) => {
                "the backup has no key with this prefix; remove the *".to_owned()
            }
            true => {
                let advice =
                    "if it was taken after they were lost, choose an earlier one of `kv backup list` with --at";
                format!("the backup has no keys to restore; {advice}")
            }
            false => "no key is left to restore".to_owned(),
        }))
    }

    /// Fails if the cluster has keys under the restored prefix that the backup doesn't have, unless the user chose to
    /// keep them.
    fn check_extra_keys(&self, args: &Restore) -> Result<(), Exit> {
        let has_extra = self.preview().is_some_and(|preview| preview.extra > 0);
        let Some(selection) = args.selection().filter(|_| has_extra && !args.keep_extra) else { return Ok(()) };
        let mut advice = format!("to keep the extra keys, add --keep-extra, and --at {}", self.backup.id);
        // Never advise deleting data that the restore would not bring back.
        if self.left_out().is_empty() {
            advice += &format!(". To drop them, first `kv del` the prefix \"{}\"", shown(&selection.target()));
        }
        Err(Exit::Usage(format!("nothing was written; {advice}")))
    }

    fn needs_confirmation(&self) -> bool {
        self.preview().is_some_and(|preview| self.is_foreign || preview.overwritten + preview.other_ttls > 0)
    }

    fn print_dry_run(&self, args: &Restore, users: &[String], output: &Output) -> Result<(), Exit> {
        let keys = self.verified.keys();
        let (keys, missing, overwritten) =
            self.preview().map_or((keys, keys, 0), |seen| (seen.keys, seen.missing, seen.overwritten));
        let to_write = if args.only_missing { missing } else { keys };
        match output.format {
            Format::Json => output.line(json!({
                "id": self.backup.id, "dry_run": true, "would_write": to_write, "missing": missing,
                "overwritten": overwritten, "users": users, "left_out": self.left_out(),
                "extra": self.preview().map_or(0, |seen| seen.extra),
            })),
            _ => output.line(format!("OK  {} would be written; nothing was", counted(to_write))),
        }
    }

    /// Performs the restore. Returns the number of keys written, the names of the users added, and messages about
    /// anything that had to be skipped while writing.
    async fn write(&self, client: &Client, with_users: bool) -> Result<(u64, Vec<String>, Vec<String>), Error> {
        if with_users && self.plan.is_none() {
            self.verified.begin_restore(client).await?;
        }
        // Restore the users first, because once all keys are written, a retry of the same command would be rejected.
        let users = if with_users { self.verified.restore_users(client).await? } else { Vec::new() };
        match &self.plan {
            Some(plan) => plan.restore(client).await.map(|restored| (restored.written, users, restored.left_out)),
            None => Ok((self.verified.restore(client).await?, users, Vec::new())),
        }
    }
}

async fn cancel(common: &Common, output: &Output) -> Result<(), Exit> {
    let message =
        match cancel_restore(&common.connect().await?).await.map_err(exit_with_state("Run the command again."))? {
            true => "the restore is cancelled; the cluster serves the part of the backup that was written",
            false => "no restore is in progress",
        };
    progress::report(message, true, output)
}

fn exit_unchanged(error: Error) -> Exit {
    let corruption_advice = "Nothing was written. `kv backup verify` shows which backups are intact; choose one with --at. \
        If this one's manifest is intact, --skip-damaged restores its intact shards.";
    exit_with_state(if matches!(error, Error::Damaged(_)) { corruption_advice } else { UNCHANGED })(error)
}

fn print_preview(Preview { keys, missing, overwritten, examples, other_ttls, extra, .. }: &Preview, args: &Restore) {
    let which = if args.key.is_some() { "for this key" } else { "with this prefix" };
    if args.only_missing {
        return eprintln!("it has {} {which}, of which the cluster lacks {missing}", counted(*keys));
    }

    eprintln!("it has {} {which}, and would overwrite other values of {}", counted(*keys), counted(*overwritten));
    examples.iter().for_each(|key| eprintln!("  {}", shown(key)));
    if let more @ 1.. = overwritten - examples.len() as u64 {
        eprintln!("  and {more} more");
    }
    if *other_ttls > 0 {
        eprintln!("it would change only the time to live of {}", counted(*other_ttls));
    }
    if *extra > 0 {
        eprintln!("extra keys, which the cluster has under this prefix but the backup doesn't: {extra}");
    }
}

/// Prints a warning if the restore would not change any value. That happens if the chosen backup is too recent, and
/// already contains the bad writes that the user wants to revert.
fn warn_if_no_effect(preview: &Preview) {
    if preview.keys > 0 && preview.missing + preview.overwritten == 0 {
        eprintln!("no value would change; if this backup was taken after the mistake, choose an earlier one with --at");
    }
}

/// Prints the users that the restore would add to the cluster, and returns their names.
async fn print_new_users(client: &Client, verified: &Verified) -> Result<Vec<String>, Exit> {
    let present = client.admin().users().await.map_err(|error| exit_unchanged(error.into()))?;
    let mut users = verified.users();
    users.retain(|(name, _)| present.users.iter().all(|user| user.name != *name));

    eprintln!("users that come back with their old tokens, even if they were revoked since: {}", users.len());
    users.iter().for_each(|(name, rights)| eprintln!("  {}: {rights}", shown(name.as_bytes())));
    if !present.is_enabled {
        eprintln!("authentication is off in this cluster, and stays off until `kv auth enable`");
    }
    Ok(users.into_iter().map(|(name, _)| name).collect())
}

fn confirm(backup: &Backup) -> Result<(), Exit> {
    if !io::stdin().is_terminal() {
        return Err(Exit::Usage(format!("nothing was written; confirm the above with --yes, and --at {}", backup.id)));
    }
    input::confirm("Restore?", "nothing was written")
}
