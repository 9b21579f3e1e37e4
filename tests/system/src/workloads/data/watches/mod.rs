//! The watch workload. Writers put increasing numbers to keys in many shards, and watchers record every event.
//!
//! One watcher keeps the same watch for the whole run. The others repeatedly stop reading, and then resume from their
//! serialized watch token through a random client. One of those starts by listing the existing entries. At the end, a
//! scan reads all keys, and every watcher must catch up with the revisions in that scan.
//!
//! None of these watchers allows a catch-up. Those that do are in [`offline`].

mod judge;
pub(super) mod offline;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{Client, Durability, Event, KeyEntry, Outcome, WatchToken, Watching};
use tokio::time::{Instant, sleep, timeout};

use self::judge::{PutOutcome, Record, Version, WatchObservation, WatcherLog};
use super::{Finding, RETRY_DELAY, Task, number, text};

/// Number of tasks that write the watched keys.
const WRITERS: usize = 4;
/// Number of keys that each writer owns.
const KEYS: usize = 4;
/// The configuration of each watcher, as two flags: whether it starts by listing the existing entries, and whether it
/// periodically restarts its watch from a resume token.
const WATCHERS: [(bool, bool); 3] = [(false, false), (false, true), (true, true)];
/// Range of times for which a watcher reads events, in milliseconds. It then pauses, and restarts its watch from a
/// resume token.
const READING_MILLIS: std::ops::Range<u64> = 100..3_000;
/// Maximum time that a watcher waits before it restarts its watch from a resume token, in milliseconds.
const AWAY_MILLIS_MAX: u64 = 1_000;
/// Maximum time for a watcher to catch up with the final scan.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(1);

/// The entries returned by the scan at the end of the run. The cell is empty until that scan completes.
type FinalScan = Arc<OnceLock<Vec<Version>>>;

pub(super) async fn run(mut task: Task) -> Finding {
    let goal = FinalScan::default();
    let mut watchers = Vec::new();
    for (initial, resumes) in WATCHERS {
        // A watch without an initial listing must start before the first put. One with a listing starts while puts are
        // in progress.
        let watching = if initial { None } else { start(&mut task.fork(), false).await };
        watchers.push(watch(task.fork(), watching, resumes, goal.clone()));
    }
    let writers = join_all((0..WRITERS).map(|writer| write(task.fork(), writer)));
    let mut scanner = task.fork();
    let written = async move {
        let puts = writers.await.into_iter().flatten().collect();
        let scan: Result<Vec<_>, _> = scanner.scan().await.map(|entries| entries.iter().map(version).collect());
        goal.get_or_init(|| scan.clone().unwrap_or_default());
        (puts, scan)
    };
    let ((puts, scan), watchers) = tokio::join!(written, join_all(watchers));
    task.complete(judge::judge(&Record { puts, watchers, scan }))
}

fn version(entry: &KeyEntry) -> Version {
    // Map an unparsable value to 0, which no writer puts, so that the checker rejects it.
    Version { key: text(&entry.key), number: number(&entry.value).unwrap_or(0), revision: entry.revision.0 }
}

async fn write(mut task: Task, writer: usize) -> Vec<((String, i64), PutOutcome)> {
    let mut puts = Vec::new();
    let mut number = 0;
    while task.pause_and_continue().await {
        number += 1;
        let key = writer * KEYS + task.random.usize(..KEYS);
        let key = task.key(&key.to_string());
        let result = task.client().put(&key, number.to_string()).durability(Durability::Sync).await;
        let fate = match task.record_failure(result) {
            Ok(receipt) => receipt.revision.map_or(PutOutcome::Unknown, |revision| PutOutcome::Done(revision.0)),
            Err(error) if error.outcome() == Outcome::Unknown => PutOutcome::Unknown,
            Err(_) => PutOutcome::NotApplied,
        };
        puts.push(((key, number), fate));
    }
    puts
}

async fn start(task: &mut Task, initial: bool) -> Option<Watching> {
    let prefix = task.prefix();
    let start = |client: Client| {
        let watch = client.watch_prefix(&prefix);
        if initial { watch.initial() } else { watch }.into_future()
    };
    task.retry(start).await.ok()
}

/// Runs one watcher and returns the events that it observed. The watcher stops once it has seen the revisions in the
/// run's final scan, or times out waiting for them.
///
/// If `watching` is `None`, first starts a watch that lists the existing entries.
async fn watch(mut task: Task, watching: Option<Watching>, resumes: bool, goal: FinalScan) -> WatcherLog {
    let mut watched = WatcherLog { initial: watching.is_none(), seen: Vec::new() };
    let watching = match watching {
        Some(watching) => Some(watching),
        None => {
            sleep(Duration::from_millis(AWAY_MILLIS_MAX / 2)).await;
            start(&mut task, true).await
        }
    };
    let Some(mut watching) = watching else { return watched };

    let mut reached = BTreeMap::new();
    let mut catching_up = None;
    // Keep the first reading period short, so that even a short run resumes a watch.
    let mut leaves = Instant::now() + Duration::from_millis(READING_MILLIS.start);
    loop {
        if let Some(goal) = goal.get() {
            let has_reached = goal.iter().all(|entry| reached.get(&entry.key) >= Some(&entry.revision));
            if has_reached || catching_up.get_or_insert_with(Instant::now).elapsed() > CATCH_UP_TIMEOUT {
                return watched;
            }
        }

        if resumes && !task.is_stopping() && Instant::now() >= leaves {
            let token = watching.token().to_string();
            if let Some(anew) = resume(&mut task, &token, &mut watched).await {
                watching = anew;
            }
            leaves = Instant::now() + Duration::from_millis(task.random.u64(READING_MILLIS));
        }

        let Ok(next) = timeout(RETRY_DELAY, watching.next()).await else { continue };
        let Some(result) = next else {
            watched.seen.push(WatchObservation::Wrong("the end of its watch".to_owned()));
            return watched;
        };
        let seen = match task.record_failure(result) {
            Ok(Event::Put(entry)) => WatchObservation::Put(version(&entry)),
            Ok(Event::Exists(entry)) => WatchObservation::Exists(version(&entry)),
            Ok(Event::HistoryLost) => WatchObservation::HistoryLost,
            Ok(Event::Synced) => WatchObservation::Synced,
            Ok(Event::Progress(_)) | Err(_) => continue,
            Ok(other) => WatchObservation::Wrong(format!("{other:?}, although no key is deleted")),
        };

        if let WatchObservation::Put(version) | WatchObservation::Exists(version) = &seen {
            reached.insert(version.key.clone(), version.revision);
        }
        watched.seen.push(seen);
    }
}

/// Waits for a random time, then starts a new watch that resumes from `token`. Returns `None` on failure, in which case
/// the caller keeps using its old watch.
async fn resume(task: &mut Task, token: &str, watched: &mut WatcherLog) -> Option<Watching> {
    sleep(Duration::from_millis(task.random.u64(..AWAY_MILLIS_MAX))).await;
    let Ok(parsed) = token.parse::<WatchToken>() else {
        watched.seen.push(WatchObservation::Wrong(format!("the token {token}, which can't be parsed")));
        return None;
    };
    let result = task.client().watch_prefix(task.prefix()).after(parsed).await;
    let watching = task.record_failure(result).ok()?;
    watched.seen.push(WatchObservation::Resumed);
    Some(watching)
}
