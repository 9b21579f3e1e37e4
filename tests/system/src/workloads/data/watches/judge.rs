//! The checker for the watch workload.
//!
//! The puts of a key are ordered by revision. Their numbers only identify them, because a put with an unknown outcome
//! can be applied after a later one. After a loss of history, one gap per key is allowed until the watch has finished
//! listing the existing entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
};

use super::{CATCH_UP_TIMEOUT, Finding};

#[derive(Debug)]
pub(super) struct Record {
    /// The outcome of every put, indexed by its key and the number that it wrote.
    pub(super) puts: BTreeMap<(String, i64), PutOutcome>,
    pub(super) watchers: Vec<WatcherLog>,
    /// The entries returned by the final scan, which runs after the last put, or the error if that scan failed.
    pub(super) scan: Result<Vec<Version>, String>,
}

/// The outcome of a put, as reported to the writer.
#[derive(Clone, Copy, Debug)]
pub(super) enum PutOutcome {
    /// The put was acknowledged with this revision.
    Done(u64),
    Unknown,
    NotApplied,
}

/// One version of a key, as reported by a watch event or the final scan.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) key: String,
    pub(super) number: i64,
    pub(super) revision: u64,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {} at revision {}", self.key, self.number, self.revision)
    }
}

/// Everything that one watcher observed, in order.
#[derive(Debug)]
pub(super) struct WatcherLog {
    /// Whether the watch began by listing the existing entries. A watch without such a listing was started before the
    /// first put.
    pub(super) initial: bool,
    pub(super) seen: Vec<WatchObservation>,
}

#[derive(Clone, Debug)]
pub(super) enum WatchObservation {
    Put(Version),
    Exists(Version),
    HistoryLost,
    Synced,
    /// The watcher restarted its watch from its watch token.
    Resumed,
    /// An event that should never occur in this workload, with its description.
    Wrong(String),
}

/// The value of each acknowledged put, indexed by key and then by revision.
type AcknowledgedPuts<'a> = BTreeMap<&'a str, BTreeMap<u64, i64>>;

pub(super) fn judge(record: &Record) -> Finding {
    let mut acknowledged = AcknowledgedPuts::new();
    for ((key, number), fate) in &record.puts {
        if let PutOutcome::Done(revision) = fate {
            acknowledged.entry(key.as_str()).or_default().insert(*revision, *number);
        }
    }

    let count = |is: fn(&WatchObservation) -> bool| {
        record.watchers.iter().flat_map(|watched| &watched.seen).filter(|seen| is(seen)).count()
    };
    let puts = acknowledged.values().map(BTreeMap::len).sum();
    let events = count(|seen| matches!(seen, WatchObservation::Put(_)));
    let resumed = count(|seen| matches!(seen, WatchObservation::Resumed));
    let lost = count(|seen| matches!(seen, WatchObservation::HistoryLost));
    let summary = format!(
        "{puts} puts, {events} events at {} watchers, {resumed} watches resumed, {lost} history losses",
        record.watchers.len()
    );

    let mut finding = Finding::new("watches", summary);
    finding.require_nonzero(puts, "no put was acknowledged");
    finding.require_nonzero(events, "no watcher saw a put");
    finding.require_nonzero(resumed, "no watch was made anew from its token");

    match &record.scan {
        Ok(scan) => judge_scan(record, &acknowledged, scan, &mut finding),
        Err(error) => finding.unread = Some(error.clone()),
    }

    for (watcher, watched) in record.watchers.iter().enumerate() {
        let mut view = View {
            record,
            acknowledged: &acknowledged,
            last: BTreeMap::new(),
            received: BTreeSet::new(),
            listed: watched.initial.then(BTreeSet::new),
        };
        let mut resumed = 0;
        for (at, seen) in watched.seen.iter().enumerate() {
            resumed += usize::from(matches!(seen, WatchObservation::Resumed));
            if let Err(wrong) = view.take(seen) {
                finding.record_violation(format!("watcher {watcher}, event {at}, made anew {resumed} times: {wrong}"));
            }
        }

        for entry in record.scan.iter().flatten() {
            if let Err(wrong) = view.agrees_with(entry) {
                finding.record_violation(format!("watcher {watcher}: the final scan has {entry}, but {wrong}"));
            }
        }
    }
    finding
}

fn judge_scan(record: &Record, acknowledged: &AcknowledgedPuts<'_>, scan: &[Version], finding: &mut Finding) {
    for pair in scan.windows(2).filter(|pair| pair[0].key >= pair[1].key) {
        finding.record_violation(format!("the final scan has {} after {}", pair[1].key, pair[0].key));
    }
    for wrong in scan.iter().filter_map(|entry| was_put(record, entry).err()) {
        finding.record_violation(format!("the final scan has {wrong}"));
    }
    for (key, puts) in acknowledged {
        let Some((revision, number)) = puts.last_key_value() else { continue };
        if !scan.iter().any(|entry| entry.key == *key && entry.revision >= *revision) {
            finding.record_violation(format!(
                "the final scan lacks the acknowledged {key} = {number} at revision {revision}"
            ));
        }
    }
}

/// Checks that `version` could have been produced by one of the recorded puts.
fn was_put(record: &Record, version: &Version) -> Result<(), String> {
    match record.puts.get(&(version.key.clone(), version.number)) {
        None => Err(format!("{version}, which no writer put")),
        Some(PutOutcome::NotApplied) => Err(format!("{version}, whose put was refused")),
        Some(PutOutcome::Done(revision)) if *revision != version.revision => {
            Err(format!("{version}, whose put was acknowledged with revision {revision}"))
        }
        Some(_) => Ok(()),
    }
}

/// The state of one watcher, which the checker reconstructs by replaying the events that the watcher received.
struct View<'a> {
    record: &'a Record,
    acknowledged: &'a AcknowledgedPuts<'a>,
    last: BTreeMap<&'a str, &'a Version>,
    /// The key and integer value of every event that the watcher has received so far.
    received: BTreeSet<(&'a str, i64)>,
    /// The keys that the watch has delivered since it began listing the existing entries. `None` while no listing is in
    /// progress.
    listed: Option<BTreeSet<&'a str>>,
}

impl<'a> View<'a> {
    fn take(&mut self, seen: &'a WatchObservation) -> Result<(), String> {
        match seen {
            WatchObservation::Put(version) => self.change(version, false),
            WatchObservation::Exists(version) => self.change(version, true),
            WatchObservation::HistoryLost => {
                self.listed = Some(BTreeSet::new());
                Ok(())
            }
            WatchObservation::Synced => {
                let listed = self.listed.take().ok_or("it got Synced outside a listing")?;
                let missing = self.last.keys().find(|key| !listed.contains(*key));
                missing.map_or(Ok(()), |key| Err(format!("its listing left out {key}")))
            }
            WatchObservation::Resumed => Ok(()),
            WatchObservation::Wrong(what) => Err(format!("it got {what}")),
        }
    }

    fn change(&mut self, version: &'a Version, is_listed: bool) -> Result<(), String> {
        let key = version.key.as_str();
        let is_excused = self.listed.as_mut().is_some_and(|listed| listed.insert(key));
        let is_new = self.received.insert((key, version.number));
        let last = self.last.insert(key, version);
        let after = last.map_or(0, |last| last.revision);
        was_put(self.record, version).map_err(|wrong| format!("it got {wrong}"))?;
        if is_listed && !is_excused {
            return Err(format!("it got Exists for {version} outside a listing, or twice in one"));
        }
        if is_listed && last.is_some_and(|last| (last.number, last.revision) == (version.number, version.revision)) {
            return Ok(());
        }
        if !is_new || version.revision <= after {
            return Err(format!("it got {version} twice or out of order, after revision {after}"));
        }
        let between = (Bound::Excluded(after), Bound::Excluded(version.revision));
        match self.acknowledged.get(key).and_then(|puts| puts.range(between).next()) {
            Some((revision, number)) if !is_excused => Err(format!(
                "it got {version} after revision {after}, and missed the acknowledged {number} at revision {revision}"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that the watcher caught up with `entry` from the final scan. The watcher may be ahead, because a put with
    /// an unknown outcome can be applied after the scan.
    fn agrees_with(&self, entry: &Version) -> Result<(), String> {
        match self.last.get(entry.key.as_str()) {
            None => Err(format!("it had no event of that key {CATCH_UP_TIMEOUT:?} later")),
            Some(last) if last.revision < entry.revision => {
                Err(format!("it was still at {last} {CATCH_UP_TIMEOUT:?} later"))
            }
            Some(last) if last.revision == entry.revision && last.number != entry.number => {
                Err(format!("it got {last}"))
            }
            Some(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    fn version(number: i64) -> Version {
        Version { key: "k".to_owned(), number, revision: number.unsigned_abs() * 10 }
    }

    fn put(number: i64) -> WatchObservation {
        WatchObservation::Put(version(number))
    }

    fn exists(number: i64) -> WatchObservation {
        WatchObservation::Exists(version(number))
    }

    /// Builds test input for the watch checker, with one watcher that observed `seen`. Of five puts to one key, puts 1,
    /// 2 and 5 were acknowledged, put 3 has an unknown outcome, and put 4 was rejected.
    fn record(seen: &[WatchObservation]) -> Record {
        let fates = [
            PutOutcome::Done(10),
            PutOutcome::Done(20),
            PutOutcome::Unknown,
            PutOutcome::NotApplied,
            PutOutcome::Done(50),
        ];
        let puts = (1..).zip(fates).map(|(number, fate)| (("k".to_owned(), number), fate)).collect();
        let seen = [&[WatchObservation::Resumed][..], seen].concat();
        Record { puts, watchers: vec![WatcherLog { initial: false, seen }], scan: Ok(vec![version(5)]) }
    }

    #[test]
    fn an_unknown_put_may_come_or_not_or_late() {
        let late = WatchObservation::Put(Version { revision: 60, ..version(3) });
        for rest in [vec![put(5)], vec![put(3), put(5)], vec![put(5), late]] {
            assert_eq!(judge(&record(&[vec![put(1), put(2)], rest].concat())).verdict(), Verdict::Ok);
        }
    }

    #[test]
    fn a_loss_of_history_excuses_one_gap() {
        for listed in
            [vec![exists(5), WatchObservation::Synced], vec![exists(1), WatchObservation::Synced, put(2), put(5)]]
        {
            assert_eq!(
                judge(&record(&[vec![put(1), WatchObservation::HistoryLost], listed].concat())).verdict(),
                Verdict::Ok
            );
        }
        judge(&record(&[WatchObservation::HistoryLost, exists(1), put(5)])).assert_refuses("missed the acknowledged 2");
        judge(&record(&[put(1), WatchObservation::HistoryLost, WatchObservation::Synced])).assert_refuses("left out k");
        judge(&record(&[put(1), put(2), WatchObservation::HistoryLost, exists(1)])).assert_refuses("out of order");
        judge(&record(&[put(1), exists(5)])).assert_refuses("outside a listing");
    }

    #[test]
    fn gaps_repetitions_and_inventions_are_refused() {
        judge(&record(&[put(1), WatchObservation::Resumed, put(5)]))
            .assert_refuses("missed the acknowledged 2 at revision 20");
        judge(&record(&[put(2), put(5)])).assert_refuses("missed the acknowledged 1");
        judge(&record(&[put(1), WatchObservation::Resumed, put(1), put(2), put(5)]))
            .assert_refuses("twice or out of order");
        judge(&record(&[put(1), put(2), put(5), put(3)])).assert_refuses("twice or out of order");
        judge(&record(&[put(1), put(2), put(4), put(5)])).assert_refuses("whose put was refused");
        judge(&record(&[put(1), put(2), put(5), put(6)])).assert_refuses("which no writer put");
        judge(&record(&[put(1), put(2)])).assert_refuses("still at k = 2");
    }

    #[test]
    fn a_scan_that_disagrees_is_refused() {
        let with = |scan| judge(&Record { scan: Ok(scan), ..record(&[put(1), put(2), put(5)]) });
        with(vec![]).assert_refuses("lacks the acknowledged k = 5");
        with(vec![version(2)]).assert_refuses("lacks the acknowledged k = 5");
        with(vec![version(5), version(5)]).assert_refuses("has k after k");
        with(vec![Version { revision: 50, ..version(3) }]).assert_refuses("but it got k = 5");
    }

    #[test]
    fn a_watcher_that_only_lists_does_not_pass() {
        assert_eq!(
            judge(&record(&[WatchObservation::HistoryLost, exists(5), WatchObservation::Synced])).verdict(),
            Verdict::Undecided
        );
    }
}
