//! The catch-up workload. Writers put and delete keys, also in cross-shard transactions. Consumers keep a copy of those
//! keys, repeatedly go offline, and resume from their serialized watch token with `catch_up`.
//!
//! The checker requires that:
//!
//! - a key's changes are only skipped or repeated between `CatchingUp` and `CaughtUp`, or after `HistoryLost`;
//! - a key never goes back to an earlier revision;
//! - each copy ends up equal to a scan;
//! - no consumer loses its history, if the cluster is known to keep its deletes.
//!
//! *Caveat*: a consumer only catches up if a replica's history is gone, so a run without restarts may have no catch-up.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{Client, Durability, Event, KeyEntry, Outcome, Transaction, WatchToken, Watching};
use kv_core::level::Level;
use tokio::time::{Instant, sleep, timeout};

use super::{CATCH_UP_TIMEOUT, Finding, KEYS, READING_MILLIS, RETRY_DELAY, Task, WRITERS, number, start, text};

/// Maximum time for which each consumer stays offline, in milliseconds. The longest spans several faults, but not the
/// 64 restarts after which a shard no longer recognizes a position.
const OFFLINE_MILLIS_MAX: [u64; 3] = [2_000, 10_000, 30_000];
/// During a catch-up, a consumer restarts its watch after one in this many events.
const INTERRUPTS_ONE_IN: u32 = 8;

/// A put or delete, as reported by its acknowledgement or by a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    key: String,
    revision: u64,
    /// The number that was put, or `None` for a delete.
    number: Option<i64>,
}

impl Change {
    fn of(entry: &KeyEntry) -> Self {
        // Map an unparsable value to 0, which no writer puts, so that the checker rejects it.
        Self { key: text(&entry.key), revision: entry.revision.0, number: Some(number(&entry.value).unwrap_or(0)) }
    }
}

/// The writes that were applied, or may have been.
#[derive(Debug, Default)]
struct Writes {
    /// The acknowledged changes, indexed by key and revision. A delete has no number.
    acknowledged: BTreeMap<(String, u64), Option<i64>>,
    /// The key and number of each write whose outcome is unknown.
    unknown: BTreeSet<(String, Option<i64>)>,
}

#[derive(Clone, Debug)]
enum Observation {
    Changed(Change),
    Exists(Change),
    CatchingUp,
    CaughtUp,
    HistoryLost,
    Synced,
    /// The consumer restarted its watch from its token.
    Resumed,
    /// Something that should never happen, with its description.
    Wrong(String),
}

/// The latest put of each existing key.
type Entries = BTreeMap<String, Change>;

/// A consumer's copy of the keys.
#[derive(Debug, Default)]
struct Mirror {
    entries: Entries,
    is_catching_up: bool,
    is_listing: bool,
}

impl Mirror {
    fn apply(&mut self, seen: &Observation) {
        match seen {
            Observation::Changed(Change { key, number: None, .. }) => _ = self.entries.remove(key),
            Observation::Changed(put) | Observation::Exists(put) => {
                self.entries.insert(put.key.clone(), put.clone());
            }
            Observation::CatchingUp => self.is_catching_up = true,
            Observation::CaughtUp => self.is_catching_up = false,
            Observation::HistoryLost => *self = Self { is_listing: true, ..Self::default() },
            Observation::Synced => self.is_listing = false,
            Observation::Resumed | Observation::Wrong(_) => {}
        }
    }

    /// Returns how the copy differs from `scan`, or `None` if it is complete and equal.
    fn difference(&self, scan: &Entries) -> Option<String> {
        if self.is_catching_up || self.is_listing {
            return Some("its catch-up or listing did not finish".to_owned());
        }
        let key = self.entries.keys().chain(scan.keys()).find(|key| self.entries.get(*key) != scan.get(*key))?;
        Some(format!("its copy has {:?}, but the final scan has {:?}", self.entries.get(key), scan.get(key)))
    }
}

/// Everything that one consumer observed.
#[derive(Debug)]
struct ConsumerLog {
    seen: Vec<Observation>,
    /// The consumer's last scan, or the error that prevented it.
    scan: Result<Entries, String>,
}

/// Runs the workload. `owns_cluster` says that nobody else recovers the cluster or shortens its retention of deletes.
pub(in crate::workloads::data) async fn run(mut task: Task, owns_cluster: bool) -> Finding {
    // A cluster that has yet to reach the level can't catch up from the positions before its upgrade.
    let admin = task.client().admin();
    let keeps_deletes = owns_cluster && admin.layout().await.is_ok_and(|layout| layout.level >= Level::CATCH_UPS.0);

    let is_written = AtomicBool::new(false);
    let mut consumers = Vec::new();
    for offline_millis_max in OFFLINE_MILLIS_MAX {
        // The watches must start before the first write. This first one is only needed for its token.
        let token = start(&mut task.fork(), false).await.map(|watching| watching.token());
        consumers.push(consume(task.fork(), token, offline_millis_max, &is_written));
    }
    let writers = join_all((0..WRITERS).map(|writer| write(task.fork(), writer)));
    let written = async {
        let mut all = Writes::default();
        for writes in writers.await {
            all.acknowledged.extend(writes.acknowledged);
            all.unknown.extend(writes.unknown);
        }
        is_written.store(true, Ordering::Relaxed);
        all
    };
    let (writes, consumers) = tokio::join!(written, join_all(consumers));
    task.complete(judge(&writes, &consumers, keeps_deletes))
}

async fn write(mut task: Task, writer: usize) -> Writes {
    let mut writes = Writes::default();
    let mut number = 0_i64;
    while task.pause_and_continue().await {
        number += 1;
        let first = task.random.usize(..KEYS);
        let [key, other] = [first, (first + 1) % KEYS].map(|key| task.key(&(writer * KEYS + key).to_string()));
        let client = task.client();

        let (keys, put, result) = match task.random.u8(..4) {
            0 => {
                let result = client.delete(&key).durability(Durability::Sync).await;
                (vec![key], None, result.map(|receipt| Vec::from_iter(receipt.revision)))
            }
            // A cross-shard write is stored at its lock's revision, which a consumer's token may have passed.
            1 => {
                let both = Transaction::new().put(&key, number.to_string()).put(&other, number.to_string());
                let result = client.transact(both).await;
                (vec![key, other], Some(number), result.map(|committed| committed.revisions))
            }
            _ => {
                let result = client.put(&key, number.to_string()).durability(Durability::Sync).await;
                (vec![key], Some(number), result.map(|receipt| Vec::from_iter(receipt.revision)))
            }
        };

        match task.record_failure(result) {
            Ok(revisions) if revisions.len() == keys.len() => {
                // The delete of an absent key has revision 0, and is no change.
                let changed = keys.into_iter().zip(revisions).filter(|(_, revision)| revision.0 > 0);
                writes.acknowledged.extend(changed.map(|(key, revision)| ((key, revision.0), put)));
            }
            Err(error) if error.outcome() != Outcome::Unknown => {}
            _ => writes.unknown.extend(keys.into_iter().map(|key| (key, put))),
        }
    }
    writes
}

/// Runs one consumer from `token` until the writers are done, and then until its copy equals a scan or that times out.
async fn consume(
    mut task: Task,
    token: Option<WatchToken>,
    offline_millis_max: u64,
    is_written: &AtomicBool,
) -> ConsumerLog {
    let mut log = ConsumerLog { seen: Vec::new(), scan: Err("a consumer's watch did not start or resume".to_owned()) };
    let Some(mut token) = token.map(|token| token.to_string()) else { return log };
    let mut mirror = Mirror::default();

    let mut watching = loop {
        let Some(mut watching) = resume(&mut task, &token, &mut log).await else { return log };
        let leaves = Instant::now() + Duration::from_millis(task.random.u64(READING_MILLIS));
        while Instant::now() < leaves {
            receive(&task, &mut watching, &mut mirror, &mut log).await;
            if mirror.is_catching_up && task.random.u32(..INTERRUPTS_ONE_IN) == 0 {
                break;
            }
        }
        if is_written.load(Ordering::Relaxed) {
            break watching;
        }

        token = watching.token().to_string();
        drop(watching);
        let returns = Instant::now() + Duration::from_millis(task.random.u64(..offline_millis_max));
        while Instant::now() < returns && !is_written.load(Ordering::Relaxed) && !mirror.is_catching_up {
            sleep(RETRY_DELAY).await;
        }
    };

    // Scan repeatedly, because a write with an unknown outcome can be applied late.
    let began = Instant::now();
    loop {
        let scan = task.scan().await;
        log.scan = scan.map(|entries| entries.iter().map(|entry| (text(&entry.key), Change::of(entry))).collect());
        let Ok(scan) = log.scan.clone() else { return log };
        while mirror.difference(&scan).is_some() && receive(&task, &mut watching, &mut mirror, &mut log).await {}
        if mirror.difference(&scan).is_none() || began.elapsed() > CATCH_UP_TIMEOUT {
            return log;
        }
    }
}

/// Starts a watch that resumes from `token`. Keeps retrying while faults may be active.
async fn resume(task: &mut Task, token: &str, log: &mut ConsumerLog) -> Option<Watching> {
    let Ok(parsed) = token.parse::<WatchToken>() else {
        log.seen.push(Observation::Wrong(format!("the token {token}, which can't be parsed")));
        return None;
    };
    let prefix = task.prefix();
    loop {
        let is_last_attempt = task.is_stopping();
        let start = |client: Client| client.watch_prefix(&prefix).after(parsed.clone()).catch_up().into_future();
        let watching = task.retry(start).await.ok();
        if watching.is_some() || is_last_attempt {
            log.seen.push(Observation::Resumed);
            return watching;
        }
    }
}

/// Waits briefly for the next event, and records it. Returns false if the watch had nothing to deliver.
async fn receive(task: &Task, watching: &mut Watching, mirror: &mut Mirror, log: &mut ConsumerLog) -> bool {
    let Ok(next) = timeout(RETRY_DELAY, watching.next()).await else { return false };
    let Some(result) = next else {
        log.seen.push(Observation::Wrong("the end of its watch".to_owned()));
        sleep(RETRY_DELAY).await;
        return false;
    };
    let seen = match task.record_failure(result) {
        Ok(Event::Put(entry)) => Observation::Changed(Change::of(&entry)),
        Ok(Event::Delete { key, revision }) => {
            Observation::Changed(Change { key: text(&key), revision: revision.0, number: None })
        }
        Ok(Event::Exists(entry)) => Observation::Exists(Change::of(&entry)),
        Ok(Event::CatchingUp) => Observation::CatchingUp,
        Ok(Event::CaughtUp) => Observation::CaughtUp,
        Ok(Event::HistoryLost) => Observation::HistoryLost,
        Ok(Event::Synced) => Observation::Synced,
        Ok(Event::Progress(_)) | Err(_) => return false,
        Ok(other) => Observation::Wrong(format!("{other:?}, although no key expires")),
    };
    mirror.apply(&seen);
    log.seen.push(seen);
    true
}

fn judge(writes: &Writes, consumers: &[ConsumerLog], keeps_deletes: bool) -> Finding {
    let count = |is: fn(&Observation) -> bool| consumers.iter().flat_map(|log| &log.seen).filter(|it| is(it)).count();
    let events = count(|seen| matches!(seen, Observation::Changed(_)));
    let summary = format!(
        "{} changes, {events} events at {} consumers, {} watches resumed, {} catch-ups, {} history losses ({})",
        writes.acknowledged.len(),
        consumers.len(),
        count(|seen| matches!(seen, Observation::Resumed)),
        count(|seen| matches!(seen, Observation::CaughtUp)),
        count(|seen| matches!(seen, Observation::HistoryLost)),
        if keeps_deletes { "none allowed" } else { "allowed" },
    );
    let mut finding = Finding::new("catch-ups", summary);
    finding.require_nonzero(writes.acknowledged.len(), "no write was acknowledged");
    finding.require_nonzero(events, "no consumer saw a change");

    for (consumer, log) in consumers.iter().enumerate() {
        let mut view = View { writes, keeps_deletes, mirror: Mirror::default(), last: BTreeMap::new(), relisted: None };
        for (at, seen) in log.seen.iter().enumerate() {
            if let Err(wrong) = view.check(seen) {
                finding.record_violation(format!("consumer {consumer}, event {at}: it got {wrong}"));
            }
            view.mirror.apply(seen);
        }
        match log.scan.as_ref().map(|scan| view.mirror.difference(scan)) {
            Ok(Some(difference)) => finding.record_violation(format!("consumer {consumer}: {difference}")),
            Ok(None) => {}
            Err(error) => finding.unread = Some(error.clone()),
        }
    }
    finding
}

/// The state of one consumer, which the checker reconstructs by replaying its events.
struct View<'a> {
    writes: &'a Writes,
    keeps_deletes: bool,
    mirror: Mirror,
    /// The last change of each key that the consumer received.
    last: BTreeMap<&'a str, &'a Change>,
    /// The keys that had an event since the last loss of history, or `None` if there was no loss.
    relisted: Option<BTreeSet<&'a str>>,
}

impl<'a> View<'a> {
    fn check(&mut self, seen: &'a Observation) -> Result<(), String> {
        let Mirror { is_catching_up, is_listing, .. } = self.mirror;
        match seen {
            Observation::Exists(_) | Observation::Synced if !is_listing => Err(format!("{seen:?} outside a listing")),
            Observation::CatchingUp if is_listing => Err("CatchingUp during a listing".to_owned()),
            Observation::CaughtUp if !is_catching_up => Err("CaughtUp outside a catch-up".to_owned()),
            Observation::Changed(change) => self.check_change(change, is_catching_up),
            Observation::Exists(change) => self.check_change(change, true),
            Observation::HistoryLost => {
                self.relisted = Some(BTreeSet::new());
                if self.keeps_deletes { Err("HistoryLost without a cause".to_owned()) } else { Ok(()) }
            }
            Observation::Wrong(what) => Err(what.clone()),
            Observation::CatchingUp | Observation::CaughtUp | Observation::Synced | Observation::Resumed => Ok(()),
        }
    }

    /// Checks one change of a key. If `is_merged`, it may skip earlier changes or repeat the last one.
    fn check_change(&mut self, change: &'a Change, is_merged: bool) -> Result<(), String> {
        let Change { key, revision, number } = change;
        let last = self.last.insert(key.as_str(), change);
        // A listing omits deleted keys, so a key's first event after a loss may follow a gap even after `Synced`.
        let follows_loss = self.relisted.as_mut().is_some_and(|relisted| relisted.insert(key.as_str()));

        let was_written = match self.writes.acknowledged.get(&(key.clone(), *revision)) {
            Some(written) => written == number,
            None => self.writes.unknown.contains(&(key.clone(), *number)),
        };
        if !was_written {
            return Err(format!("{change:?}, which nobody wrote"));
        }

        let after = last.map_or(0, |last| last.revision);
        if is_merged && last == Some(change) {
            return Ok(());
        }
        if *revision <= after {
            return Err(format!("{change:?} twice or out of order, after revision {after}"));
        }
        let between = (Bound::Excluded((key.clone(), after)), Bound::Excluded((key.clone(), *revision)));
        match self.writes.acknowledged.range(between).next() {
            Some(((_, missed), _)) if !is_merged && !follows_loss => {
                Err(format!("{change:?} outside a catch-up, and missed revision {missed}"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::{
        Observation::{CatchingUp, CaughtUp, Exists, HistoryLost, Resumed, Synced},
        *,
    };

    /// Returns a change of the only key, which is put at odd revisions and deleted at even ones.
    fn change(revision: u64) -> Change {
        Change { key: "k".to_owned(), revision, number: (revision % 2 == 1).then_some(revision.cast_signed()) }
    }

    fn at(revision: u64) -> Observation {
        Observation::Changed(change(revision))
    }

    /// Checks one consumer of four acknowledged changes, of which the last is a delete.
    fn check(seen: &[Observation], keeps_deletes: bool) -> Finding {
        let acknowledged = (1..=4).map(change).map(|change| ((change.key, change.revision), change.number)).collect();
        let log = ConsumerLog { seen: seen.to_vec(), scan: Ok(Entries::new()) };
        judge(&Writes { acknowledged, unknown: BTreeSet::new() }, &[log], keeps_deletes)
    }

    #[test]
    fn changes_may_only_be_skipped_or_repeated_during_a_catch_up() {
        let interrupted = [at(1), CatchingUp, at(3), Resumed, CatchingUp, at(3), CaughtUp, at(4)];
        assert_eq!(check(&interrupted, true).verdict(), Verdict::Ok);
        check(&[at(1), at(4)], true).assert_refuses("missed revision 2");
        check(&[CatchingUp, at(1), CaughtUp, at(4)], true).assert_refuses("missed revision 2");
        check(&[at(1), at(1), at(2), at(3), at(4)], true).assert_refuses("twice or out of order");
    }

    #[test]
    fn a_catch_up_neither_goes_backwards_nor_invents_changes() {
        check(&[CatchingUp, at(4), at(2), CaughtUp], true).assert_refuses("twice or out of order");
        check(&[CatchingUp, at(6), CaughtUp], true).assert_refuses("which nobody wrote");
    }

    #[test]
    fn the_copy_must_converge() {
        check(&[at(1), CatchingUp, CaughtUp], true).assert_refuses("but the final scan has None");
        check(&[CatchingUp, at(4)], true).assert_refuses("did not finish");
    }

    #[test]
    fn a_loss_of_history_needs_a_cause() {
        let relisted = [at(1), HistoryLost, Exists(change(3)), Synced, at(4)];
        assert_eq!(check(&relisted, false).verdict(), Verdict::Ok);
        check(&relisted, true).assert_refuses("without a cause");
        check(&[HistoryLost, Exists(change(1)), Synced, at(4)], false).assert_refuses("missed revision 2");
    }
}
