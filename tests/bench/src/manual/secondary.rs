//! The tables of the other operations, and of members. Each figure is the median of its runs.

use super::markdown::{head, line, loss, rounded, setup};
use crate::{
    kind::Kind,
    results::{CPU, GENERATOR_CORES, LAYOUTS, PARTNERS, PER_SECOND, Results, Series},
};

/// A row that compares kv with etcd: its label in the manual, and the name of its figure in the results.
type Pair = (&'static str, &'static str);

const SCANS: &[Pair] = &[
    ("first scan after writes: entries per CPU-second", "first scan after the writes: entries a CPU-second"),
    ("first scan after writes: first entry, ms", "first scan after the writes: first entry, ms"),
    LATER_SCAN,
    ("later scan: first entry, ms", "later scan: first entry, ms"),
    ("scan merged by a node: entries per CPU-second", "later scan, merged by a node: entries a CPU-second"),
];
const LATER_SCAN: Pair = ("later scan: entries per CPU-second", "later scan: entries a CPU-second");
const WATCHES: &[Pair] = &[
    ("put to event at the leader, p50 ms", "watcher at the leader: call of the put to event, p50, ms"),
    ("put to event at a follower, p50 ms", "watcher at a follower: call of the put to event, p50, ms"),
    ("10,000 key watches on one stream, MiB", "10,000 watchers of keys on one stream: MiB"),
    ("10,000 prefix watches on one stream, MiB", "10,000 watchers of prefixes on one stream: MiB"),
    ("10,000 prefix watches, a stream each, MiB", "10,000 watchers of prefixes with a stream each: MiB"),
];
const TRANSACTIONS: &[Pair] = &[
    ("put in one shard, CPU µs", "put in one shard: CPU us"),
    ("transaction of 1 key, CPU µs", "transaction of 1 key: CPU us a key"),
    ("transaction of 4 keys, CPU µs per key", "transaction of 4 keys: CPU us a key"),
    ("lone put, p50 ms", "put, one at a time: p50 ms"),
    ("lone transaction over two shards, p50 ms", "transaction over two shards, one at a time: p50 ms"),
];
/// The load of expiry differs between the systems. These rows describe it, and are neither won nor lost.
const EXPIRY_LOAD: &[Pair] =
    &[("keys", "keys with deadlines"), ("written in, s", "seconds in which they were written")];
const EXPIRY: &[Pair] = &[
    ("lateness of expiry, p50 ms", "lateness of a key: p50, ms"),
    ("lateness of expiry, longest ms", "lateness of a key: most, ms"),
    ("other calls while expiring keys are written, p99 ms", "while they are written: p99 of the probe, ms"),
    ("other calls while keys expire, p99 ms", "while they expire: p99 of the probe, ms"),
];
/// Only etcd can read a range without pages. The figure competes with kv's later scan.
const UNPAGED: Pair = ("scan without pages: entries per CPU-second", "one range without pages: entries a CPU-second");

/// The part of a page with this name.
///
/// # Errors
/// If there is no such part, or the results lack one of its figures.
pub(super) fn named(name: &str, results: &Results) -> Result<String, String> {
    match name {
        "setup" => Ok(setup(results)),

        "scans" => {
            let unpaged = cell(results, Series::OPERATIONS, Kind::Etcd, UNPAGED.1)?;
            Ok(pairs(results, SCANS)? + &line(&[UNPAGED.0, "", &unpaged]))
        }
        "watches" => pairs(results, WATCHES),
        "transactions" => pairs(results, TRANSACTIONS),
        "expiry" => pairs(results, &[EXPIRY_LOAD, EXPIRY].concat()),

        "members" => members(results),
        "layouts" => layouts(results),

        "lost operations" => lost_operations(results),
        "commands" => Ok(format!(
            "```text\n{}```\n",
            results.commands.iter().map(|line| format!("peers {line}\n")).collect::<String>()
        )),
        _ => Err(format!("there is no table {name:?}")),
    }
}

fn pairs(results: &Results, rows: &[Pair]) -> Result<String, String> {
    let mut text = head(&["", "kv", "etcd"]);
    for (label, figure) in rows {
        let [kv, etcd] = [Kind::Kv, Kind::Etcd].map(|kind| cell(results, Series::OPERATIONS, kind, figure));
        text += &line(&[label, &kv?, &etcd?]);
    }
    Ok(text)
}

fn members(results: &Results) -> Result<String, String> {
    let mut text = head(&["operation", "members", "per second", "CPU µs", GENERATOR_CORES]);
    for (operation, members) in [("get", "1"), ("get", "2"), ("put", "1"), ("put", "2")] {
        let workload = format!("{operation}-members-{members}");
        let [rate, cpu, generator] =
            [PER_SECOND, CPU, GENERATOR_CORES].map(|figure| cell(results, &workload, Kind::Kv, figure));
        text += &line(&[operation, members, &rate?, &cpu?, &generator?]);
    }
    Ok(text)
}

fn layouts(results: &Results) -> Result<String, String> {
    let mut text = head(&["members", "partners of each", "puts per second", "CPU µs", "times that of three"]);
    let cost = |name| median(results, name, Kind::Kv, CPU);
    for (name, _) in LAYOUTS {
        let [partners, rate, cpu] = [PARTNERS, PER_SECOND, CPU].map(|figure| cell(results, name, Kind::Kv, figure));
        text += &line(&[name, &partners?, &rate?, &cpu?, &format!("{:.2}", cost(name)? / cost(LAYOUTS[0].0)?)]);
    }
    Ok(text)
}

/// A list of the figures of other operations in which etcd beats kv.
fn lost_operations(results: &Results) -> Result<String, String> {
    let rows = [SCANS, WATCHES, TRANSACTIONS, EXPIRY].concat();

    let mut text = String::new();
    let rows = rows.into_iter().map(|(label, figure)| (label, figure, figure));
    for (label, ours, theirs) in rows.chain([(UNPAGED.0, LATER_SCAN.1, UNPAGED.1)]) {
        let kv = median(results, Series::OPERATIONS, Kind::Kv, ours)?;
        if let Some(lost) = loss(ours, kv, median(results, Series::OPERATIONS, Kind::Etcd, theirs)?) {
            text += &format!("- {label}: {lost}.\n");
        }
    }
    Ok(text)
}

fn median(results: &Results, workload: &str, kind: Kind, figure: &str) -> Result<f64, String> {
    let median = results.median(workload, kind, figure);
    median.ok_or_else(|| format!("{workload} on {} has no figure {figure:?}", kind.name()))
}

fn cell(results: &Results, workload: &str, kind: Kind, figure: &str) -> Result<String, String> {
    median(results, workload, kind, figure).map(rounded)
}
