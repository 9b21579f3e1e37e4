//! Renders the tables for the steady-state and failover benchmarks. A value that is missing from the results is shown
//! as a dash.

use super::markdown::{head, line, loss, median_with_range, setup, versioned_names};
use crate::{
    fault::{self, Fault, P99_AFTER, P99_BEFORE},
    kind::Kind,
    results::{
        BUSY_AFTER, CHECKPOINT_BYTES, CLIENT_CPU, CPU, DEVICE_BYTES, DISK, FILE_READS, KEYS, LONGEST,
        MAJOR_COMPACTIONS, MEAN_CPU, MEMORY, OPERATIONS, P50, P99, P999, PER_SECOND, READ, Results, SECONDS, SYNCS,
        Series, WRITTEN, number,
    },
    workload::{
        self, HIGH_RATE, LARGE_PUT, LONE_GET, LONE_PUT, LOW_RATE, OVERWRITE, SMALL_GET, SMALL_PUT, Workload, YCSB_A,
        YCSB_C,
    },
};

/// A table column: its heading in the manual, and the name of its metric in the results.
type Column = (&'static str, &'static str);

const COMPARED: [Kind; 5] = [Kind::Kv, Kind::Kv2Gib, Kind::KvUnary, Kind::Etcd, Kind::Valkey];
const TUNED: [Kind; 3] = [Kind::Kv, Kind::KvGathered, Kind::KvLease];

const SPEED: [Column; 4] =
    [("per second", PER_SECOND), ("servers' CPU µs", CPU), ("its mean", MEAN_CPU), ("client's CPU µs", CLIENT_CPU)];
const LATENCY: [Column; 4] = [("per second", PER_SECOND), ("p50 ms", P50), ("p99 ms", P99), ("longest ms", LONGEST)];
const BRIEF: [Column; 3] = [("per second", PER_SECOND), ("p99 ms", P99), ("mean CPU µs", MEAN_CPU)];
const COUNTS: [Column; 4] = [
    ("log syncs", SYNCS),
    ("file reads", FILE_READS),
    ("bytes from the device", DEVICE_BYTES),
    ("checkpoint bytes per put", CHECKPOINT_BYTES),
];
const RESOURCES: [Column; 4] = [("read", READ), ("written", WRITTEN), ("memory MiB", MEMORY), ("disk MiB", DISK)];
const WINDOWS: [Column; 5] = [
    ("keys", KEYS),
    ("window s", SECONDS),
    ("busy afterwards, s", BUSY_AFTER),
    ("operations", OPERATIONS),
    ("base merges", MAJOR_COMPACTIONS),
];

/// Renders the generated section with the given name as Markdown.
///
/// # Errors
/// Fails if the name is unknown.
pub(super) fn render_section(name: &str, results: &Results) -> Result<String, String> {
    Ok(match name {
        "setup" => setup(results),
        "headline" => headline(results),

        "throughput" => table(results, &[OVERWRITE, YCSB_A, YCSB_C], &COMPARED, &SPEED),
        "latency" => table(results, &[LOW_RATE, HIGH_RATE, LONE_PUT, LONE_GET], &COMPARED, &LATENCY),
        "values" => table(results, &[LARGE_PUT, SMALL_PUT, SMALL_GET], &COMPARED, &BRIEF),
        "leaders" => table(results, &[SMALL_PUT, SMALL_GET], &TUNED, &BRIEF),
        "failover" => failover(results),

        "windows" => table(results, &[OVERWRITE, YCSB_A], &Kind::ALL, &WINDOWS),
        "counts" => table(results, &[OVERWRITE, LOW_RATE, YCSB_C], &Kind::ALL, &COUNTS),
        "resources" => table(results, &[OVERWRITE], &Kind::ALL, &RESOURCES),
        "losses" => losses(results),
        _ => return Err(format!("there is no table {name:?}")),
    })
}

/// Renders the summary table for the README. kv-client batches its requests but the etcd client does not, so for a fair
/// comparison some rows also show kv with unbatched calls.
fn headline(results: &Results) -> String {
    let single = "the same, kv by single calls";
    let [kv, etcd, valkey] = versioned_names(results);
    let mut text = head(&["", &kv, &etcd, &valkey]);
    for (label, workload, kv, figure) in [
        ("synced overwrites per second", OVERWRITE, Kind::Kv, PER_SECOND),
        (single, OVERWRITE, Kind::KvUnary, PER_SECOND),
        ("mean CPU per overwrite, µs", OVERWRITE, Kind::Kv, MEAN_CPU),
        (single, OVERWRITE, Kind::KvUnary, MEAN_CPU),
        ("2,000 overwrites a second, p50 ms", LOW_RATE, Kind::Kv, P50),
        ("the same, p99 ms", LOW_RATE, Kind::Kv, P99),
        ("half puts and half gets (YCSB A) per second", YCSB_A, Kind::Kv, PER_SECOND),
        ("gets (YCSB C) per second; Valkey's are not linearizable", YCSB_C, Kind::Kv, PER_SECOND),
        (single, YCSB_C, Kind::KvUnary, PER_SECOND),
    ] {
        let of = |kind| cell(results, &workload, kind, figure);
        // The previous row already shows the other stores' values.
        let [etcd, valkey] =
            if kv == Kind::KvUnary { [String::new(), String::new()] } else { [Kind::Etcd, Kind::Valkey].map(of) };
        text += &line(&[label, &of(kv), &etcd, &valkey]);
    }

    for (label, fault) in [
        ("longest put when a leader is killed under full load, ms", Fault::Kill),
        ("longest put when a leader's node freezes, ms", Fault::Freeze),
    ] {
        let [kv, etcd] =
            [Kind::Kv, Kind::Etcd].map(|kind| failover_cell(results, kind, &fault.metric_name(fault::LONGEST)));
        text += &line(&[label, &kv, &etcd, "not measured"]);
    }
    text
}

/// Renders a table with one row for each combination of the given workloads and systems that has results.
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
        Fault::Kill.metric_name(P99_BEFORE),
        Fault::Kill.metric_name(fault::LONGEST),
        Fault::Freeze.metric_name(fault::LONGEST),
        Fault::SlowDisk.metric_name(P99_BEFORE),
        Fault::SlowDisk.metric_name(P99_AFTER),
    ] {
        let [kv, etcd] = [Kind::Kv, Kind::Etcd].map(|kind| failover_cell(results, kind, &figure));
        text += &line(&[&figure, &kv, &etcd]);
    }
    text
}

/// Renders a table of the metrics on which etcd or Valkey beats kv, when kv runs with default settings and kv-client.
fn losses(results: &Results) -> String {
    let mut text =
        head(&["load", "peer", "per second", "p50 ms", "p99 ms", "p99.9 ms", "mean CPU µs", "client's CPU µs"]);
    for workload in workload::all() {
        for peer in [Kind::Etcd, Kind::Valkey] {
            let of = |kind, figure| results.median(workload.name, kind, figure);
            let lost = [PER_SECOND, P50, P99, P999, MEAN_CPU, CLIENT_CPU]
                .map(|figure| loss(figure, of(Kind::Kv, figure)?, of(peer, figure)?));
            if lost.iter().any(Option::is_some) {
                text += &line(&[workload.label, peer.name(), &lost.map(Option::unwrap_or_default).join(" | ")]);
            }
        }
    }
    text
}

fn cell(results: &Results, workload: &Workload, kind: Kind, figure: &str) -> String {
    match (figure, results.runs(workload.name, kind, figure).unwrap_or_default()) {
        (MAJOR_COMPACTIONS, [count]) => number(*count, 0),
        (_, runs) => median_with_range(runs),
    }
}

fn failover_cell(results: &Results, kind: Kind, figure: &str) -> String {
    median_with_range(results.runs(Series::OPERATIONS, kind, figure).unwrap_or_default())
}
