//! The generated parts of the manual's pages, in Markdown. Each figure is the median of its runs.

use crate::{
    fault::{Fault, LONGEST, P99_AFTER, P99_BEFORE},
    kind::Kind,
    results::{
        CPU, ERRORS, GENERATOR_CORES, LAYOUTS, P50, P99, PARTNERS, PER_SECOND, Results, Series, number, quantile,
    },
    workload::{self, Workload},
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
const FAILOVER: [(Fault, &str); 4] =
    [(Fault::Kill, LONGEST), (Fault::Freeze, LONGEST), (Fault::SlowDisk, P99_BEFORE), (Fault::SlowDisk, P99_AFTER)];
/// Only etcd can read a range without pages. The figure competes with kv's later scan.
const UNPAGED: Pair = ("scan without pages: entries per CPU-second", "one range without pages: entries a CPU-second");

/// The figures of puts and gets, each with its heading.
const COLUMNS: [Pair; 4] = [("per second", PER_SECOND), ("p50 ms", P50), ("p99 ms", P99), ("CPU µs", CPU)];

/// The workloads on which spread and gathered leaders are compared.
const PLACEMENTS: [&str; 6] = ["put-64", "put-4096", "put-16-64k", "get-64", "get-256", "get-4096"];

/// The part of a page with this name.
///
/// # Errors
/// If there is no such part, or the results lack one of its figures.
pub(super) fn named(name: &str, results: &Results) -> Result<String, String> {
    match name {
        "setup" => Ok(setup(results)),
        "headline" => headline(results),

        "puts in brief" => brief(results, "put"),
        "gets in brief" => brief(results, "get"),
        "placements" => placements(results),
        "puts" => workloads(results, &["put-1", "put-64", "put-256", "put-4096", "put-64-1k", "put-16-64k"]),
        "async puts" => workloads(results, &["async-put-64"]),
        "gets" => workloads(results, &["get-1", "get-64", "get-256", "get-4096"]),

        "scans" => {
            let unpaged = cell(results, Series::OPERATIONS, Kind::Etcd, UNPAGED.1)?;
            Ok(pairs(results, SCANS)? + &line(&[UNPAGED.0, "", &unpaged]))
        }
        "watches" => pairs(results, WATCHES),
        "transactions" => pairs(results, TRANSACTIONS),
        "expiry" => pairs(results, &[EXPIRY_LOAD, EXPIRY].concat()),
        "failover" => failover(results),

        "members" => members(results),
        "layouts" => layouts(results),

        "losses" => Ok(lost_workloads(results)),
        "lost operations" => lost_operations(results),
        "commands" => Ok(format!(
            "```text\n{}```\n",
            results.commands.iter().map(|line| format!("peers {line}\n")).collect::<String>()
        )),
        _ => Err(format!("there is no table {name:?}")),
    }
}

fn setup(results: &Results) -> String {
    let of = |figure| results.series.iter().filter(move |series| series.figure == figure).map(|series| &series.runs);
    let spread = |runs: &Vec<f64>| Some((quantile(runs, 1.0)? - quantile(runs, 0.0)?) / quantile(runs, 0.5)? * 100.0);
    let spreads: Vec<_> = of(PER_SECOND).filter_map(spread).collect();
    let [usual, widest] = [0.5, 1.0].map(|share| quantile(&spreads, share).unwrap_or(0.0));

    let setup = &results.setup;
    format!(
        "- Machine: {}.\n- Disk alone: {}.\n- Servers: {}, {}.\n- The fastest and the slowest run of a load \
         typically differ by {usual:.0} % of the median, and at most by {widest:.0} %.\n- Failed operations: {}.\n",
        setup.machine,
        setup.disk.replace(" us", " µs"),
        setup.kv,
        peers(results).join(", "),
        number(of(ERRORS).flatten().sum(), 0),
    )
}

/// The names and versions of etcd and of Redis or Valkey, from the lines that they print.
fn peers(results: &Results) -> [String; 2] {
    [&results.setup.etcd, &results.setup.redis].map(|line| {
        let mut words = line.split(' ');
        let name = words.next().unwrap_or_default();
        let version = words.nth(1).unwrap_or_default();
        format!("{name} {}", version.trim_start_matches("v="))
    })
}

/// The figures of the README, each with the range of its runs.
///
/// The load on etcd is not batched, so each load has a second row in which kv is called as etcd is.
fn headline(results: &Results) -> Result<String, String> {
    let [etcd, redis] = peers(results);
    let mut text = head(&["", "kv", &etcd, &redis]);
    for (label, workload, redis, figure) in [
        ("synced puts per second, 256 outstanding", "put-256", Kind::RedisWait, PER_SECOND),
        ("CPU per put, µs", "put-256", Kind::RedisWait, CPU),
        ("one put at a time, p50 ms", "put-1", Kind::RedisWait, P50),
        ("gets per second, 256 outstanding (Valkey's are not linearizable)", "get-256", Kind::Redis, PER_SECOND),
    ] {
        for (label, kv) in [(label, Kind::Kv), ("the same, kv by single calls", Kind::KvUnary)] {
            let [kv, etcd, redis] = [kv, Kind::Etcd, redis].map(|kind| ranged(results, workload, kind, figure));
            text += &line(&[label, &kv?, &etcd?, &redis?]);
        }
    }

    for (label, fault) in [
        ("longest put when a leader is killed, ms", Fault::Kill),
        ("longest put when a leader's node freezes, ms", Fault::Freeze),
    ] {
        let figure = fault.figure(Kind::Kv, LONGEST);
        let [kv, etcd] = [Kind::Kv, Kind::Etcd].map(|kind| ranged(results, Series::OPERATIONS, kind, &figure));
        text += &line(&[label, &kv?, &etcd?, "not measured"]);
    }
    Ok(text)
}

/// The main figures of puts or gets with short values, with a row for each system.
fn brief(results: &Results, operation: &str) -> Result<String, String> {
    let [one, some, many] = [1, 64, 256].map(|out| format!("{operation}-{out}"));
    let columns = [(&one, P50), (&some, PER_SECOND), (&many, PER_SECOND), (&many, P99), (&many, CPU)];

    let mut text = head(&["", "1 caller: p50 ms", "64: per second", "256: per second", "256: p99 ms", "256: CPU µs"]);
    for kind in Kind::ALL.into_iter().filter(|kind| results.median(&one, *kind, CPU).is_some()) {
        let [p50, some_rate, many_rate, p99, cpu] =
            columns.map(|(workload, figure)| cell(results, workload, kind, figure));
        text += &line(&[kind.name(), &p50?, &some_rate?, &many_rate?, &p99?, &cpu?]);
    }
    Ok(text)
}

/// Spread leaders beside gathered leaders, with a row for each workload.
fn placements(results: &Results) -> Result<String, String> {
    let kinds = [Kind::Kv, Kind::KvGathered];
    let mut text =
        head(&["load, callers", "spread: per second", "gathered: per second", "spread: CPU µs", "gathered: CPU µs"]);
    for workload in workload::named(&PLACEMENTS.map(String::from))? {
        let size = match workload.value_bytes / 1_024 {
            0 => String::new(),
            kib => format!(" of {kib} KiB"),
        };
        let label = format!("{}s{size}, {}", workload.operation(), number(f64::from(workload.out), 0));

        let [spread, gathered] = kinds.map(|kind| ranged(results, workload.name, kind, PER_SECOND));
        let [spread_cpu, gathered_cpu] = kinds.map(|kind| cell(results, workload.name, kind, CPU));
        text += &line(&[&label, &spread?, &gathered?, &spread_cpu?, &gathered_cpu?]);
    }
    Ok(text)
}

/// A table of puts or gets, with a row for each system that ran each workload.
fn workloads(results: &Results, names: &[&str]) -> Result<String, String> {
    let mut text = head(&[&["outstanding", "system"][..], &COLUMNS.map(|(heading, _)| heading)].concat());
    for workload in workload::named(&names.iter().map(ToString::to_string).collect::<Vec<_>>())? {
        let mut label = load(workload);
        for kind in Kind::ALL.into_iter().filter(|kind| results.median(workload.name, *kind, CPU).is_some()) {
            let [rate, p50, p99, cpu] = COLUMNS.map(|(_, figure)| cell(results, workload.name, kind, figure));
            text += &line(&[&std::mem::take(&mut label), kind.name(), &rate?, &p50?, &p99?, &cpu?]);
        }
        if !label.is_empty() {
            return Err(format!("{} was not measured", workload.name));
        }
    }
    Ok(text)
}

/// The number of outstanding operations, and the size of their values if it is not the usual one.
fn load(workload: &Workload) -> String {
    match workload.value_bytes / 1_024 {
        0 => number(f64::from(workload.out), 0),
        kib => format!("{} × {kib} KiB", workload.out),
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

fn failover(results: &Results) -> Result<String, String> {
    let kinds = [Kind::Kv, Kind::KvGathered, Kind::Etcd];
    let mut text = head(&[&[""][..], &kinds.map(Kind::name)].concat());
    for (fault, name) in FAILOVER {
        let [spread, gathered, etcd] = kinds.map(|kind| {
            let system = if kind.is_kv() { Kind::Kv } else { kind };
            ranged(results, Series::OPERATIONS, system, &fault.figure(kind, name))
        });
        text += &line(&[&fault.figure(Kind::Kv, name), &spread?, &gathered?, &etcd?]);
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

/// A table of the figures of puts and gets in which a peer beats kv with its default settings and kv-client.
fn lost_workloads(results: &Results) -> String {
    let mut text = head(&[&["workload", "peer"][..], &COLUMNS.map(|(heading, _)| heading)].concat());
    for workload in workload::ALL {
        let ours = |figure| [Kind::Kv, Kind::KvAsync].iter().find_map(|kv| results.median(workload.name, *kv, figure));
        for peer in [Kind::Etcd, Kind::RedisWait, Kind::Redis] {
            let lost =
                COLUMNS.map(|(_, figure)| loss(figure, ours(figure)?, results.median(workload.name, peer, figure)?));
            if lost.iter().any(Option::is_some) {
                let [rate, p50, p99, cpu] = lost.map(Option::unwrap_or_default);
                let label = format!("{}, {}", workload.operation(), load(workload));
                text += &line(&[&label, peer.name(), &rate, &p50, &p99, &cpu]);
            }
        }
    }
    text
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

/// kv's figure and the peer's, if the peer's is better and the manual shows them as different.
fn loss(figure: &str, kv: f64, peer: f64) -> Option<String> {
    let is_more_better = figure == PER_SECOND || figure.ends_with("CPU-second");
    let is_lost = (peer > kv) == is_more_better && rounded(peer) != rounded(kv);
    is_lost.then(|| format!("{} / {}", rounded(kv), rounded(peer)))
}

fn median(results: &Results, workload: &str, kind: Kind, figure: &str) -> Result<f64, String> {
    let median = results.median(workload, kind, figure);
    median.ok_or_else(|| format!("{workload} on {} has no figure {figure:?}", kind.name()))
}

fn cell(results: &Results, workload: &str, kind: Kind, figure: &str) -> Result<String, String> {
    median(results, workload, kind, figure).map(rounded)
}

/// The median of a figure, with its lowest and its highest run.
fn ranged(results: &Results, workload: &str, kind: Kind, figure: &str) -> Result<String, String> {
    let middle = cell(results, workload, kind, figure)?;
    let runs = results.runs(workload, kind, figure).unwrap_or_default();
    let [lowest, highest] = [0.0, 1.0].map(|share| quantile(runs, share).map(rounded).unwrap_or_default());
    Ok(if lowest == highest { middle } else { format!("{middle} ({lowest} to {highest})") })
}

/// A figure with two significant digits below 100, and three from there on. Runs differ by more than that.
fn rounded(value: f64) -> String {
    let magnitude = value.abs().max(0.01).log10().floor() as i32;
    let step = 10_f64.powi(magnitude - if magnitude < 2 { 1 } else { 2 });
    number((value / step).round() * step, usize::try_from(1 - magnitude).unwrap_or(0))
}

fn head(headings: &[&str]) -> String {
    line(headings) + &"|---".repeat(headings.len()) + "|\n"
}

fn line(cells: &[&str]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_rounded() {
        let values = [0.0734, 0.504, 4.66, 42.4, 508.4, 51_353.0];
        assert_eq!(values.map(rounded), ["0.073", "0.50", "4.7", "42", "508", "51,400"]);
    }

    #[test]
    fn a_lower_rate_and_a_higher_cost_are_losses() {
        for rate in [PER_SECOND, SCANS[0].1] {
            assert_eq!((loss(rate, 10.0, 20.0).as_deref(), loss(rate, 20.0, 10.0)), (Some("10 / 20"), None));
        }
        assert_eq!((loss(CPU, 20.0, 10.0).as_deref(), loss(CPU, 10.0, 20.0)), (Some("20 / 10"), None));
        assert_eq!(loss(CPU, 10.1, 10.0), None);
    }
}
