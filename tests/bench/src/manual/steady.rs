//! Renders the tables for the steady-state and failover benchmarks. A value that is missing from the results is shown
//! as a dash.

use super::{
    contention,
    markdown::{MISSING, head, line, loss, median_with_range, rounded, setup, versioned_names},
};
use crate::{
    contention::{BOUNDED_CALLERS, BOUNDED_SALE, COMPARED_CALLERS, COMPARED_LOADS, MANY_ACCOUNTS, MANY_CALLERS, SALE},
    fault::{self, Fault, P99_AFTER, P99_BEFORE},
    kind::Kind,
    results::{
        BUSY_AFTER, BUSY_CORES, CHECKPOINT_BYTES, CLIENT_CPU, CPU, DEVICE_BYTES, DISK, FILE_READS, KEYS, LONGEST,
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

const COMPARED: [Kind; 6] = [Kind::Kv, Kind::Kv2Gib, Kind::KvUnary, Kind::Etcd, Kind::Nats, Kind::Valkey];
const TUNED: [Kind; 3] = [Kind::Kv, Kind::KvGathered, Kind::KvLease];

const SPEED: [Column; 4] = [
    ("per second", PER_SECOND),
    ("server CPU µs", CPU),
    ("mean server CPU µs", MEAN_CPU),
    ("client CPU µs", CLIENT_CPU),
];
const LATENCY: [Column; 6] = [
    ("window s", SECONDS),
    ("per second", PER_SECOND),
    ("busy cores", BUSY_CORES),
    ("p50 ms", P50),
    ("p99 ms", P99),
    ("longest ms", LONGEST),
];
const BRIEF: [Column; 3] = [("per second", PER_SECOND), ("p99 ms", P99), ("mean CPU µs", MEAN_CPU)];
const COUNTS: [Column; 4] = [
    ("WAL syncs", SYNCS),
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
    ("major compactions", MAJOR_COMPACTIONS),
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
        "transactions" => contention::compared(results, &COMPARED_LOADS, &COMPARED_CALLERS),
        "hot-keys" => contention::hot_keys(results),
        "bounded-increments" => contention::compared(results, &[BOUNDED_SALE], &BOUNDED_CALLERS),
        "shared-keys" => contention::shared_keys(results),
        "failover" => failover(results),

        "windows" => table(results, &[OVERWRITE, HIGH_RATE, YCSB_A], &Kind::ALL, &WINDOWS),
        "counts" => table(results, &[OVERWRITE, LOW_RATE, YCSB_C], &Kind::ALL, &COUNTS),
        "resources" => table(results, &[OVERWRITE], &Kind::ALL, &RESOURCES),
        "losses" => losses(results),
        _ => return Err(format!("there is no table {name:?}")),
    })
}

/// Renders the summary table for the README. It shows only medians; the manual has their ranges.
fn headline(results: &Results) -> String {
    let [kv, etcd, nats, valkey] = versioned_names(results);
    let mut text = head(&["", &kv, &etcd, &nats, &valkey]);
    for (label, workload, figure) in [
        ("synced overwrites per second", OVERWRITE.name, PER_SECOND),
        ("gets per second (YCSB C)", YCSB_C.name, PER_SECOND),
        ("transfers per second among 100,000 accounts", &MANY_ACCOUNTS.result_name(MANY_CALLERS), PER_SECOND),
        ("sales per second on one hot key, checked by the server", &BOUNDED_SALE.result_name(MANY_CALLERS), PER_SECOND),
        ("the same, read and checked by the client", &SALE.result_name(MANY_CALLERS), PER_SECOND),
        ("longest put when a leader is killed, ms", Series::OPERATIONS, &Fault::Kill.metric_name(fault::LONGEST)),
    ] {
        let cells = [Kind::Kv, Kind::Etcd, Kind::Nats, Kind::Valkey]
            .map(|kind| results.median(workload, kind, figure).map_or(MISSING.to_owned(), rounded));
        text += &line(&[label, &cells.join(" | ")]);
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
    let mut text = head(&["", "runs", "kv", "etcd"]);
    for figure in [
        Fault::Kill.metric_name(P99_BEFORE),
        Fault::Kill.metric_name(fault::LONGEST),
        Fault::Freeze.metric_name(fault::LONGEST),
        Fault::SlowDisk.metric_name(P99_BEFORE),
        Fault::SlowDisk.metric_name(P99_AFTER),
    ] {
        let [kv, etcd] = [Kind::Kv, Kind::Etcd].map(|kind| failover_cell(results, kind, &figure));
        let runs = results.runs(Series::OPERATIONS, Kind::Kv, &figure).unwrap_or_default().len();
        text += &line(&[&figure, &runs.to_string(), &kv, &etcd]);
    }
    text
}

/// Renders a table of the metrics on which another store beats kv, when kv runs with default settings and kv-client.
fn losses(results: &Results) -> String {
    let mut text =
        head(&["load", "peer", "per second", "p50 ms", "p99 ms", "p99.9 ms", "mean CPU µs", "client CPU µs"]);
    for workload in workload::all() {
        for peer in [Kind::Etcd, Kind::Nats, Kind::Valkey] {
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
