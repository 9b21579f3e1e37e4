//! Playground commands for ranges, counters, transactions, watches and locks. They take the same options as `kv`.
//!
//! The prompt differs from `kv` in three ways. A transaction consists of the lines between `txn` and `commit`. A watch
//! keeps running during later commands, until `unwatch`. A lock is held until `unlock`.

use std::{collections::BTreeMap, ffi::OsString, os::unix::ffi::OsStringExt, time::Duration};

use clap::{Parser, error::ErrorKind};
use futures_util::{
    FutureExt, StreamExt,
    future::select_all,
    stream::{BoxStream, SelectAll},
};
use kv_client::{
    Client, Error, LockGuard, Step,
    console::{self, Listing, Told, counted, options, shown, statement, words},
};
use kv_common::text;
use tokio::time::{Instant, timeout_at};

use super::{status, topics::Topics};
use crate::output::{flushed, print_error, print_line};

/// Number of scan entries that are printed together with aligned columns.
const ROWS_PER_BATCH: usize = 100;
/// After a command, events are printed until none has arrived for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(100);
/// Maximum time spent printing events after a command before the prompt returns.
const EVENTS_TIME_MAX: Duration = Duration::from_secs(1);

/// A playground command whose options are parsed by clap.
#[derive(Debug, PartialEq, Eq, Parser)]
#[command(multicall = true, color = clap::ColorChoice::Never)]
pub(super) enum DataCommand {
    /// List keys and their values in byte order
    Scan(options::Scan),
    /// Show, set or remove a key's remaining time to live
    Ttl(options::Ttl),
    /// Increment a counter
    Incr(options::Incr),
    /// Delete all keys with a prefix
    #[command(alias = "delete")]
    Del {
        /// The prefix of the keys to delete
        #[arg(long, required_unless_present = "all_keys")]
        prefix: Option<OsString>,
        /// Delete all keys in the cluster
        #[arg(long, conflicts_with = "prefix")]
        all_keys: bool,
        /// Confirm the deletion; without this the keys are only counted
        #[arg(short, long)]
        yes: bool,
    },
    /// Begin a transaction; `commit` runs the lines entered since, and `abort` discards them
    Txn,
    /// Print changes to keys as they happen
    Watch(options::Watch),
    /// Stop all watches and subscriptions
    Unwatch,
    /// Acquire a lock, and hold it until `unlock`
    #[command(mut_arg("wait", |wait| wait.default_value("0")))]
    Lock(options::Lock),
    /// Release a lock
    Unlock {
        /// The lock's key
        #[arg(allow_hyphen_values = true)]
        name: OsString,
    },
    #[command(flatten)]
    Topics(Topics),
    /// Wait for the given time
    #[command(name = "\\sleep")]
    Sleep {
        /// How long to wait, for example 2s
        #[arg(value_parser = text::duration)]
        time: Duration,
    },
}

impl DataCommand {
    /// Parses a line with clap. The error is either a description of the mistake, or the help text if it was requested.
    pub(super) fn of_line(line: &str) -> Result<Self, String> {
        let words = words::split(line)?;
        words[1.min(words.len())..].iter().try_for_each(words::Word::check_end)?;
        let words = words.into_iter().map(|word| OsString::from_vec(word.bytes));
        Self::try_parse_from(words).map_err(|error| match (error.kind(), error.to_string()) {
            (ErrorKind::DisplayHelp, help) => help.trim_end().to_owned(),
            (_, text) => {
                let lines = text.trim_start_matches("error: ").lines().filter(|line| !line.is_empty());
                lines.map(|line| shown(line.as_bytes())).collect::<Vec<_>>().join("\n")
            }
        })
    }
}

/// Playground state that persists between commands: the open transaction, watches and locks.
#[derive(Default)]
pub(super) struct SessionState {
    transaction: Option<PendingTransaction>,
    /// The merged output lines of all active watches and subscriptions.
    watches: SelectAll<BoxStream<'static, String>>,
    locks: BTreeMap<OsString, LockGuard>,
}

/// A transaction whose statements are still being entered at the prompt.
#[derive(Default)]
struct PendingTransaction {
    statements: Vec<Step>,
    /// Whether any line of the transaction was invalid. If so, `commit` is rejected, so that a pasted transaction can't
    /// run with one of its statements missing.
    has_error: bool,
}

impl SessionState {
    /// Runs a command and returns its exit status.
    pub(super) async fn run(&mut self, client: &Client, command: DataCommand) -> Result<u8, Error> {
        match command {
            DataCommand::Scan(options) => return scan(client, &options).await,
            DataCommand::Ttl(ttl) => match ttl.run(client).await? {
                Some((_, left)) => print_line(console::time_left(left)),
                None => {
                    print_line("(absent)");
                    return Ok(status::NOT_FOUND);
                }
            },
            DataCommand::Incr(incr) => print_line(incr.run(client).await?),
            DataCommand::Del { prefix, yes, .. } => return delete(client, prefix, yes).await,
            DataCommand::Txn => self.transaction = Some(PendingTransaction::default()),

            DataCommand::Watch(watch) => {
                let keys_only = watch.keys_only;
                let lines = watch.start(client).await?.filter_map(move |event| {
                    std::future::ready(match &event {
                        Ok(event) => {
                            Some(Told::of(event, keys_only)).filter(|is| !is.is_progress()).map(|is| is.line())
                        }
                        Err(error) => Some(format!("ended: {error}")),
                    })
                });
                self.watches.push(lines.map(|line| format!("watch: {line}")).boxed());
                print_line("watching; `unwatch` stops it");
            }
            DataCommand::Unwatch => {
                self.watches.clear();
                print_line("all watches stopped");
            }

            DataCommand::Lock(lock) => {
                let guard = lock.take(client, "playground".to_owned()).await?;
                print_line(format_args!("OK fencing token {}; `unlock` releases it", guard.token()));
                self.locks.insert(lock.name, guard);
            }
            DataCommand::Unlock { name } => {
                let Some(guard) = self.locks.remove(&name) else {
                    return Ok(refuse("this prompt does not hold that lock"));
                };
                guard.release().await?;
                print_line("OK released");
            }

            DataCommand::Topics(command) => return command.run(client, &mut self.watches).await,
            DataCommand::Sleep { time } => self.show_events(time, time).await,
        }
        Ok(0)
    }

    /// Returns whether a transaction is open, in which case input lines go to [`Self::add_to_transaction`].
    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Handles a line in the open transaction: a statement, `commit` or `abort`. Returns the line's exit status.
    pub(super) async fn add_to_transaction(&mut self, client: &Client, line: &str) -> Result<u8, Error> {
        let mut draft = self.transaction.take().unwrap_or_default();
        match line.to_ascii_lowercase().as_str() {
            "abort" => print_line("nothing was changed"),
            "commit" if draft.has_error => {
                return Ok(refuse("a line was invalid, so nothing was changed; start over"));
            }
            "commit" => {
                let committed = client.transact(statement::transaction(&draft.statements)).await?;
                print_line("OK committed");
                for done in statement::results(&draft.statements, &committed) {
                    print_line(done.line());
                    flushed().await;
                }
            }
            _ => {
                let added = statement::parse(line).map(|statement| draft.statements.extend(statement));
                draft.has_error |= added.is_err();
                self.transaction = Some(draft);
                return Ok(added.map_or_else(|why| refuse(format!("{why}; `abort` ends the transaction")), |()| 0));
            }
        }
        Ok(0)
    }

    /// Waits for the next watch event, subscription message or lost lock, and returns the line to print.
    pub(super) async fn next_event(&mut self) -> String {
        let locks = &self.locks;
        let lost = async {
            if locks.is_empty() {
                std::future::pending::<()>().await;
            }
            let losses = locks.iter().map(|(name, guard)| guard.lost().map(|()| name.clone()).boxed());
            select_all(losses).await.0
        };
        let name = tokio::select! {
            Some(line) = self.watches.next() => return line,
            name = lost => name,
        };
        self.locks.remove(&name);
        format!("lock: {} was lost", shown(name.as_encoded_bytes()))
    }

    /// Prints the events that a command caused, so that they appear before the next command.
    pub(super) async fn drain_events(&mut self) {
        if !self.watches.is_empty() && !self.is_in_transaction() {
            self.show_events(QUIET_PERIOD, EVENTS_TIME_MAX).await;
        }
    }

    /// Prints events until none has arrived for `quiet`, or until `time` has passed.
    async fn show_events(&mut self, quiet: Duration, time: Duration) {
        let began = Instant::now();
        while let Some(left) = time.checked_sub(began.elapsed())
            && let Ok(line) = tokio::time::timeout(quiet.min(left), self.next_event()).await
        {
            print_line(line);
            flushed().await;
        }
    }

    /// Releases all locks acquired at the playground's prompt, so that they aren't still held when it restarts with the
    /// same data. A lock that can't be released in time expires when its TTL runs out.
    pub(super) async fn close(&mut self) {
        let until = Instant::now() + EVENTS_TIME_MAX;
        for guard in std::mem::take(&mut self.locks).into_values() {
            let _released = timeout_at(until, guard.release()).await;
        }
    }
}

async fn scan(client: &Client, options: &options::Scan) -> Result<u8, Error> {
    let mut parts = match options.call(client) {
        Ok(scan) => scan.stream().chunks(ROWS_PER_BATCH),
        Err(why) => return Ok(refuse(why)),
    };
    let mut listing = Listing::new(options.keys_only);
    let mut count = 0;
    while let Some(part) = parts.next().await {
        let part: Vec<_> = part.into_iter().collect::<Result<_, _>>()?;
        count += part.len() as u64;
        for line in listing.lines(&part) {
            print_line(line);
            flushed().await;
        }
    }
    print_line(format_args!("({})", counted(count)));
    Ok(0)
}

/// Deletes all keys with a prefix, or only counts them unless `yes` is set. A prefix of `None` means `--all-keys`.
async fn delete(client: &Client, prefix: Option<OsString>, yes: bool) -> Result<u8, Error> {
    if prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
        return Ok(refuse("nothing was deleted: the prefix is empty. To delete every key, write --all-keys"));
    }
    let prefix = prefix.unwrap_or_default().into_vec();
    if !yes {
        let count = client.count(kv_client::Keys::prefix(&prefix)).await?.keys;
        return Ok(refuse(format!("this would delete {}; confirm with --yes", counted(count))));
    }
    let mut deleted = 0;
    let done = client.delete_prefix(&prefix).allow_all_keys().on_progress(|keys| deleted = keys).await;
    print_line(format_args!("{} {} deleted", if done.is_ok() { "OK" } else { "at least" }, counted(deleted)));
    done.map(|_| 0)
}

/// Prints why a command was rejected, and returns the exit status for a usage error.
pub(super) fn refuse(why: impl std::fmt::Display) -> u8 {
    print_error(why);
    status::USAGE
}
