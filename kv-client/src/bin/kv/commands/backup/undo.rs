//! `undo`: compares two backups, previews the changes between them, and reverts those changes.

use std::{
    cell::OnceCell,
    ffi::OsString,
    io::{self, IsTerminal},
    time::SystemTime,
};

use kv_client::{
    Client,
    admin::format::span,
    backup::{At, ChangeKind, Error, Store, Undo, UndoReport, Verdict, Window, WindowEnd},
    console::counted,
};
use serde_json::json;

use super::{
    as_json,
    session::{ReadOptions, Session, StoreTimeout, URLS, exit_with_state},
    time,
};
use crate::{
    input,
    options::Common,
    output::{Format, Output, exit::Exit, json_bytes, json_line, shown},
};

/// Exit code for a failed precondition. `kv undo` uses it if some of the keys that it would revert have been modified
/// since the later of its two backups.
const CONFLICT: u8 = 4;
/// Minimum gap, in seconds, between a requested time and the chosen backup that the user must confirm. With
/// frequent backups, the gap stays below this value.
const EXCESS_SECS_MIN: u64 = 15;

/// Arguments of `kv undo`.
#[derive(Debug, clap::Args)]
#[command(after_help = URLS)]
pub(crate) struct UndoCommand {
    /// The directory or object store URL of the backups
    url: String,
    /// Undo changes to the keys with this prefix; '' for all keys
    ///
    /// You need permission to read and write these keys. Topics and blobs are left out, and so are WebSocket tickets
    /// unless the prefix starts with tickets/.
    ///
    /// A key is also left out if it had a time to live (TTL) in the earlier backup, or was created with one. If the
    /// mistake added a TTL to a permanent key, the undo makes the key permanent again, unless it has expired since the
    /// later backup: that counts as a later modification. A TTL that a client sets between the undo's final check of
    /// a key and its write is lost.
    #[arg(long)]
    prefix: OsString,
    /// The earlier backup, by id, time (with Z or an offset) or age such as 5m; a time or age selects the last
    /// backup before then
    ///
    /// Both backups must be intact and belong to this cluster. The undo is rejected if the cluster went through a
    /// recovery, a full restore or a restore from another cluster's backup between them.
    #[arg(long, value_name = "TIME|ID")]
    from: WindowEnd,
    /// The later backup, by id, time or age; a time or age selects the first backup after then. `newest` reverts
    /// everything up to the newest backup, including valid writes that followed the mistake
    #[arg(long, value_name = "TIME|ID")]
    to: WindowEnd,
    /// Skip keys that were modified again after the later backup, and undo the rest
    ///
    /// Without this option, such a key causes exit code 4. If it is found before the first write, nothing is written.
    /// If it is modified after that check, it is skipped and the other keys are reverted.
    #[arg(long)]
    skip_changed: bool,
    /// List each key and what would happen to it, without writing anything
    ///
    /// For example, `undo deleted orders/1` means that the key was deleted and would be recreated. Like a real run,
    /// a dry run exempts both backups from pruning for two days, if it can write to the store.
    #[arg(long)]
    dry_run: bool,
    /// Write without asking for confirmation
    ///
    /// If the nearest backup is 15 s or more away from a time in --from or --to, you must pass the two backup ids
    /// instead.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    reading: ReadOptions,
    #[command(flatten)]
    timeout: StoreTimeout,
}

pub(crate) async fn run(common: &Common, args: UndoCommand, output: &Output) -> Result<(), Exit> {
    let session = Session::new(&args.timeout).for_reading(&args.reading)?;
    let store = session.open(&args.url).await?;
    let client = common.connect().await?;

    let (window, undo) = prepare(&session, &store, &client, &args).await.map_err(exit_unchanged)?;
    let preview = match args.dry_run {
        true => list_keys(&session, &undo, &client, output).await?,
        false => session.with_progress(undo.preview(&client, |_, _, _| {})).await.map_err(exit_unchanged)?,
    };
    print_preview(&window, &preview, &args.url);
    explain_no_changes(&undo, &preview, &args);
    let widenings = widenings(&window, &args);
    widenings.iter().for_each(|widening| eprintln!("no backup is nearer, so the window {widening}"));
    warn_if_open_ended(&window, &args);

    if preview.changed > 0 && !args.skip_changed {
        print_json(&window, &preview, false, output)?;
        let advice = format!(
            "nothing was written; --skip-changed undoes the other {}, with {}",
            preview.undone,
            window_flags(&window)
        );
        return Err(Exit::Status(CONFLICT, Some(advice)));
    }
    if args.dry_run {
        eprintln!("{} would be undone; nothing was written", counted(preview.undone));
        return print_json(&window, &preview, false, output).and_then(|()| output.check_exact());
    }

    let mut report = preview.clone();
    if preview.undone > 0 {
        if !args.yes {
            confirm(preview.undone, &window)?;
        } else if !widenings.is_empty() {
            let flags = window_flags(&window);
            return Err(Exit::Usage(format!("nothing was written; to undo this wider window, use {flags}")));
        }
        let state =
            format!("Some keys may have been undone. To finish, run the command again with {}.", window_flags(&window));
        report = session.with_progress_and_cleanup(undo.apply(&client)).await.map_err(exit_with_state(&state))?;
    }

    if report.changed != preview.changed {
        print_changed_keys(&report);
    }
    print_json(&window, &report, true, output)?;
    if report.changed > 0 && !args.skip_changed {
        let advice = format!("{}; --dry-run lists them, with {}", summary(&report), window_flags(&window));
        return Err(Exit::Status(CONFLICT, Some(advice)));
    }
    if output.format == Format::Json { Ok(()) } else { output.line(format!("OK  {}", summary(&report))) }
}

/// Chooses the two backups for an undo, pins them against pruning, then verifies and compares them.
async fn prepare(
    session: &Session,
    store: &Store,
    client: &Client,
    args: &UndoCommand,
) -> Result<(Window, Undo), Error> {
    let cluster = client.cluster_id().await?;
    let window = session.with_progress(store.window(&args.from, &args.to, cluster)).await?;

    // Pin even in a dry run, since the user is likely to rerun the command with these backup ids.
    for backup in [&window.earlier, &window.later] {
        match session.with_progress(store.pin(backup)).await {
            Err(Error::Store(cause)) => eprintln!("kv: {cause}\n    So a prune could remove backup {}.", backup.id),
            pinned => pinned?,
        }
    }

    let undo = session.with_progress(store.compare(&window, args.prefix.as_encoded_bytes())).await?;
    Ok((window, undo))
}

fn exit_unchanged(error: Error) -> Exit {
    let corruption_advice =
        "Nothing was written. `kv backup verify` shows which backups are intact; choose two by their ids.";
    exit_with_state(if matches!(error, Error::Damaged(_)) { corruption_advice } else { "Nothing was written." })(error)
}

/// Previews the undo, printing one line per changed key. The progress bar is not shown, because it would garble these
/// lines.
async fn list_keys(session: &Session, undo: &Undo, client: &Client, output: &Output) -> Result<UndoReport, Exit> {
    let failure = OnceCell::new();
    let list = |key: &[u8], kind, verdict| {
        if let Err(exit) = print_key(key, kind, verdict, output) {
            failure.get_or_init(|| exit);
            session.options.tracker.interrupt();
        }
    };
    let preview = undo.preview(client, list).await;
    failure.into_inner().map_or_else(|| preview.map_err(exit_unchanged), Err)
}

fn print_key(key: &[u8], kind: ChangeKind, verdict: Verdict, output: &Output) -> Result<(), Exit> {
    let change = match kind {
        ChangeKind::Deleted => "deleted",
        ChangeKind::Overwritten => "overwritten",
        ChangeKind::Created => "created",
    };
    let verdict = verdict.name();

    let mut line = Vec::new();
    match output.format {
        Format::Table => return output.line(format!("{verdict:14}  {change:11}  {}", shown(key))),
        Format::Raw => output.raw_line(&mut line, &[verdict.as_bytes(), change.as_bytes(), key], None),
        Format::Json => {
            let mut object = json!({ "verdict": verdict, "change": change });
            json_bytes(&mut object, "key", key);
            json_line(&mut line, &object);
        }
    }
    output.bytes(&line)
}

fn print_preview(window: &Window, preview: &UndoReport, url: &str) {
    let UndoReport { deleted, overwritten, created, .. } = *preview;
    let times = format!("from {} to {}", time(&window.earlier), time(&window.later));
    eprintln!("{times}: {} deleted, {overwritten} overwritten, {created} created", counted(deleted));
    // Print the backup ids, because an age or `newest` resolves differently over time. A second run would then also
    // undo the writes made since the first.
    eprintln!("to repeat or finish this undo, use {}", window_flags(window));
    if preview.undone > 0 {
        eprintln!("the good writes of this window are undone too");
        eprintln!("a transaction is undone only in part if one of its keys is skipped, left out or outside the prefix");
    }

    // Without --at, a restore would read the newest backup, which contains the mistake.
    let restore = |keys| format!("`kv restore {} --at {} {keys}`", shell_word(url), window.earlier.id);
    let [key, topic, blob, tickets] =
        ["--key KEY", "--prefix topics/NAME/", "--key blobs/BUCKET/o/NAME", "--prefix tickets/"].map(restore);
    for (keys, which) in [
        (preview.expiring, format!("with a time to live, such as locks; {key} brings one back")),
        (preview.parts, format!("of topics or blobs; {topic} or {blob} brings one back whole")),
        (preview.tickets, format!("of tickets, which may have been revoked; {tickets} brings those back")),
    ] {
        if keys > 0 {
            eprintln!("left out: {} {which}", counted(keys));
        }
    }
    if preview.already_undone > 0 {
        eprintln!("already in the earlier state: {}", counted(preview.already_undone));
    }
    print_changed_keys(preview);
}

/// Quotes `word` if necessary, for use in a suggested command that the user may paste into a shell.
fn shell_word(word: &str) -> String {
    let is_plain = word.chars().all(|character| character.is_alphanumeric() || "/:._-".contains(character));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Prints the likely reason if no keys under `--prefix` differ between the two backups. Without this hint, the user
/// could mistake an undo that did nothing for a successful repair.
fn explain_no_changes(undo: &Undo, preview: &UndoReport, args: &UndoCommand) {
    let UndoReport { deleted, overwritten, created, expiring, parts, tickets, .. } = *preview;
    if deleted + overwritten + created + expiring + parts + tickets > 0 {
        return;
    }
    let prefix = shown(args.prefix.as_encoded_bytes());
    if undo.has_keys() {
        eprintln!("no key with the prefix \"{prefix}\" changed in this window; check --from and --to");
    } else {
        eprintln!("the prefix \"{prefix}\" matches no key in either backup; check --prefix");
    }
}

/// Prints a warning if `kv undo` reverts changes up to the newest backup. That backup may be later or earlier than the
/// end of the user's mistake, so the undo could revert valid writes or miss bad ones.
fn warn_if_open_ended(window: &Window, args: &UndoCommand) {
    if args.to != WindowEnd::Backup(At::Newest) {
        return;
    }
    let age_secs = window.later.time.elapsed().unwrap_or_default().as_secs();
    let age = span(age_secs);
    eprintln!(
        "everything up to the newest backup will be reverted, including good writes that followed the mistake; to keep \
         those, give the end of the mistake as --to"
    );
    eprintln!(
        "the newest backup is {age} old; if the mistake continued after it, first take a backup with `kv backup {}`",
        shell_word(&args.url)
    );
    if age_secs >= EXCESS_SECS_MIN {
        eprintln!("warning: wrong writes of the last {age} are neither counted nor undone");
    }
}

/// Describes each end of the window that is far from the time given by `--from` or `--to`. An undo of such a window
/// would revert writes that the user didn't select.
fn widenings(window: &Window, args: &UndoCommand) -> Vec<String> {
    let mut widenings = Vec::new();
    let secs_between =
        |earlier: SystemTime, later: SystemTime| later.duration_since(earlier).unwrap_or_default().as_secs();
    if let WindowEnd::Time(from) = &args.from
        && let secs @ EXCESS_SECS_MIN.. = secs_between(window.earlier.time, *from.start())
    {
        widenings.push(format!("begins {} before --from", span(secs)));
    }
    if let WindowEnd::Time(to) = &args.to
        && let secs @ EXCESS_SECS_MIN.. = secs_between(*to.end(), window.later.time)
    {
        widenings.push(format!("ends {} after --to", span(secs)));
    }
    widenings
}

fn print_changed_keys(UndoReport { changed, changed_examples, .. }: &UndoReport) {
    let mut keys: Vec<_> = changed_examples.iter().map(|key| shown(key)).collect();
    if let more @ 1.. = changed - keys.len() as u64 {
        keys.push(format!("and {more} more, which --dry-run lists"));
    }
    if *changed > 0 {
        let verb = if *changed == 1 { "has" } else { "have" };
        eprintln!("{changed} {verb} changed again since: {}", keys.join(", "));
    }
}

fn window_flags(window: &Window) -> String {
    format!("--from {} --to {}", window.earlier.id, window.later.id)
}

fn summary(report: &UndoReport) -> String {
    let mut clauses = vec![format!("{} undone", counted(report.undone))];
    if report.changed > 0 {
        clauses.push(format!("{} changed again and skipped", report.changed));
    }
    if let left_out @ 1.. = report.expiring + report.parts + report.tickets {
        clauses.push(format!("{left_out} left out"));
    }
    clauses.join("; ")
}

/// Prints the undo report as JSON. Does nothing for other output formats.
fn print_json(window: &Window, report: &UndoReport, is_applied: bool, output: &Output) -> Result<(), Exit> {
    if output.format != Format::Json {
        return Ok(());
    }
    let (written, would_write) = if is_applied { (report.undone, 0) } else { (0, report.undone) };
    output.line(json!({
        "from": as_json(&window.earlier), "to": as_json(&window.later),
        "deleted": report.deleted, "overwritten": report.overwritten, "created": report.created,
        "written": written, "would_write": would_write,
        "already_undone": report.already_undone, "changed": report.changed,
        "left_out": { "expiring": report.expiring, "topic_or_blob": report.parts, "ticket": report.tickets },
    }))
}

fn confirm(keys: u64, window: &Window) -> Result<(), Exit> {
    if !io::stdin().is_terminal() {
        return Err(Exit::Usage(format!(
            "nothing was written; confirm the above with --yes, and {}",
            window_flags(window)
        )));
    }
    input::confirm(&format!("Undo {}?", counted(keys)), "nothing was written")
}
