//! The tables of the steady state and of failover. A figure that the results lack is shown as a dash.

use super::markdown::{head, line, loss, rounded, setup};
use crate::{
    fault::{self, Fault, P99_AFTER, P99_BEFORE},
    kind::Kind,
    results::{
        BASE_MERGES, CHECKPOINTS, CPU, DISK, DRIFT, KEYS, LEVELLED, LONGEST, MEMORY, P50, P99, P999, PER_SECOND, READ,
        Results, SECONDS, SMALL_MERGES, Series, WARM_UP, WRITTEN, number, quantile,
    },
    workload::{
        self, HALF_RATE, LONE_GET, LONE_PUT, LONG_PUT, OVERWRITE, SHORT_GET, SHORT_PUT, Workload, YCSB_A, YCSB_B,
        YCSB_C,
    },
};

/// The heading of a figure in the manual, and its name in the results.
type Column = (&'static str, &'static str);

const MISSING: &str = "–";
const COMPARED: [Kind; 4] = [Kind::Kv, Kind::KvUnary, Kind::Etcd, Kind::Valkey];

const SPEED: [Column; 4] = [("per second", PER_SECOND), ("p50 ms", P50), ("p99 ms", P99), ("CPU µs", CPU)];
const LATENCY: [Column; 5] =
    [("per second", PER_SECOND), ("p50 ms", P50), ("p99 ms", P99), ("p99.9 ms", P999), ("longest ms", LONGEST)];
const RESOURCES: [Column; 4] = [("read", READ), ("written", WRITTEN), ("memory MiB", MEMORY), ("disk MiB", DISK)];
const WINDOWS: [Column; 8] = [
    ("keys", KEYS),
    ("warm-up s", WARM_UP),
    ("levelled", LEVELLED),
    ("window s", SECONDS),
    ("drift", DRIFT),
    ("checkpoints", CHECKPOINTS),
    ("small merges", SMALL_MERGES),
    ("base merges", BASE_MERGES),
];

/// The part of a page with this name.
///
/// # Errors
/// If there is no such part.
pub(super) fn named(name: &str, results: &Results) -> Result<String, String> {
    let stores = [Kind::Kv, Kind::KvBaseline, Kind::Etcd, Kind::Valkey];
    Ok(match name {
        "setup" => setup(results),
        "headline" => headline(results),

        "throughput" => table(results, &[OVERWRITE, YCSB_A, YCSB_B, YCSB_C], &COMPARED, &SPEED),
        "latency" => table(results, &[HALF_RATE, LONE_PUT, LONE_GET], &COMPARED, &LATENCY),
        "sizes" => table(results, &[LONG_PUT, SHORT_PUT, SHORT_GET], &COMPARED, &SPEED),
        "settings" => table(results, &[SHORT_PUT, SHORT_GET], &[Kind::Kv, Kind::KvGathered, Kind::KvLease], &SPEED),
        "failover" => failover(results),

        "windows" => table(results, &[OVERWRITE, HALF_RATE, YCSB_A, LONG_PUT, SHORT_PUT], OVERWRITE.systems, &WINDOWS),
        "resources" => table(results, &[OVERWRITE, LONG_PUT, SHORT_PUT], &stores, &RESOURCES),
        "baseline" => baseline(results),
        "losses" => losses(results),
        _ => return Err(format!("there is no table {name:?}")),
    })
}

/// The figures of the README. etcd's calls are not batched, so some rows show kv called in the same way.
fn headline(results: &Results) -> String {
    let single = "the same, kv by single calls";
    let mut text = head(&["", "kv", "etcd", "Valkey"]);
    for (label, workload, kv, figure) in [
        ("synced overwrites per second", OVERWRITE, Kind::Kv, PER_SECOND),
        (single, OVERWRITE, Kind::KvUnary, PER_SECOND),
        ("CPU per overwrite, µs", OVERWRITE, Kind::Kv, CPU),
        (single, OVERWRITE, Kind::KvUnary, CPU),
        ("overwrites at half of the store's own rate, p50 ms", HALF_RATE, Kind::Kv, P50),
        ("the same, p99.9 ms", HALF_RATE, Kind::Kv, P999),
        ("half puts and half gets (YCSB A) per second", YCSB_A, Kind::Kv, PER_SECOND),
        ("gets (YCSB C) per second; Valkey's are not linearizable", YCSB_C, Kind::Kv, PER_SECOND),
        (single, YCSB_C, Kind::KvUnary, PER_SECOND),
    ] {
        let [kv, etcd, valkey] = [kv, Kind::Etcd, Kind::Valkey].map(|kind| cell(results, &workload, kind, figure));
        text += &line(&[label, &kv, &etcd, &valkey]);
    }

    for (label, fault) in [
        ("longest put when a leader is killed, ms", Fault::Kill),
        ("longest put when a leader's node freezes, ms", Fault::Freeze),
    ] {
        let [kv, etcd] = [Kind::Kv, Kind::Etcd].map(|kind| ranged(results, kind, &fault.figure(fault::LONGEST)));
        text += &line(&[label, &kv, &etcd, "not measured"]);
    }
    text
}

/// A table with a row for each of these systems that ran each load.
fn table(results: &Results, workloads: &[Workload], kinds: &[Kind], columns: &[Column]) -> String {
    let headings = ["load", "system"].into_iter().chain(columns.iter().map(|(heading, _)| *heading));
    let mut text = head(&headings.collect::<Vec<_>>());
    for workload in workloads {
        let mut label = workload.label;
        for &kind in kinds.iter().filter(|kind| results.runs(workload.name, **kind, CPU).is_some()) {
            let cells: Vec<_> = columns.iter().map(|(_, figure)| cell(results, workload, kind, figure)).collect();
            text += &line(&[std::mem::take(&mut label), kind.name(), &cells.join(" | ")]);
        }
    }
    text
}

fn failover(results: &Results) -> String {
    let mut text = head(&["", "kv", "etcd"]);
    for figure in [
        Fault::Kill.figure(fault::LONGEST),
        Fault::Freeze.figure(fault::LONGEST),
        Fault::SlowDisk.figure(P99_BEFORE),
        Fault::SlowDisk.figure(P99_AFTER),
    ] {
        let [kv, etcd] = [Kind::Kv, Kind::Etcd].map(|kind| ranged(results, kind, &figure));
        text += &line(&[&figure, &kv, &etcd]);
    }
    text
}

/// kv beside the baseline, with a row for each load.
fn baseline(results: &Results) -> String {
    let mut text = head(&["load", "per second", "p99.9 ms", "CPU µs"]);
    for workload in workload::all().filter(|workload| results.runs(workload.name, Kind::KvBaseline, CPU).is_some()) {
        let both = |figure| [Kind::Kv, Kind::KvBaseline].map(|kind| cell(results, workload, kind, figure)).join(" / ");
        text += &line(&[workload.label, &both(PER_SECOND), &both(P999), &both(CPU)]);
    }
    text
}

/// The figures in which a peer beats kv with its default settings and kv-client.
fn losses(results: &Results) -> String {
    let mut text = head(&["load", "peer", "per second", "p50 ms", "p99 ms", "p99.9 ms", "CPU µs"]);
    for workload in workload::all() {
        for peer in [Kind::Etcd, Kind::Valkey] {
            let of = |kind, figure| results.median(workload.name, kind, figure);
            let lost =
                [PER_SECOND, P50, P99, P999, CPU].map(|figure| loss(figure, of(Kind::Kv, figure)?, of(peer, figure)?));
            if lost.iter().any(Option::is_some) {
                text += &line(&[workload.label, peer.name(), &lost.map(Option::unwrap_or_default).join(" | ")]);
            }
        }
    }
    text
}

fn cell(results: &Results, workload: &Workload, kind: Kind, figure: &str) -> String {
    let Some(value) = results.median(workload.name, kind, figure) else { return MISSING.to_owned() };
    match figure {
        LEVELLED => if value > 0.0 { "yes" } else { "no" }.to_owned(),
        DRIFT => number(value, 2),
        KEYS | WARM_UP | SECONDS | CHECKPOINTS | SMALL_MERGES | BASE_MERGES => number(value, 0),
        _ => rounded(value),
    }
}

/// The median of a figure of failover, with its lowest and its highest run.
fn ranged(results: &Results, kind: Kind, figure: &str) -> String {
    let runs = results.runs(Series::OPERATIONS, kind, figure).unwrap_or_default();
    let [lowest, middle, highest] =
        [0.0, 0.5, 1.0].map(|share| quantile(runs, share).map_or(MISSING.to_owned(), rounded));
    if lowest == highest { middle } else { format!("{middle} ({lowest} to {highest})") }
}
