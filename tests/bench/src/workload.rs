//! The workloads of the steady-state benchmark, and the data sets that they run on.

use crate::kind::Kind::{self, Etcd, Kv, Kv2Gib, KvBaseline, KvGathered, KvLease, KvUnary, Nats, Valkey};

/// A set of keys that is loaded once into a new cluster, and the workloads that then run on it.
#[derive(Debug)]
pub struct DataSet {
    /// Number of keys in the data set.
    pub keys: u64,
    /// Size of each value, in bytes.
    pub value_bytes: usize,
    /// The workloads to run on this data set, in order.
    pub workloads: &'static [Workload],
}

/// A named benchmark workload: its mix of operations, concurrency, rate and duration.
#[derive(Debug)]
pub struct Workload {
    /// The workload's identifier on the command line and in the results file.
    pub name: &'static str,
    /// The workload's display name in the manual.
    pub label: &'static str,
    /// Percentage of operations that are puts. The rest are gets.
    pub put_percent: u8,
    /// Whether keys follow YCSB's Zipf distribution instead of a uniform distribution.
    pub is_zipf: bool,
    /// Maximum number of operations in flight.
    pub callers: u32,
    /// Target rate in operations per second, the same for every system. `None` means closed-loop load, in which each
    /// client sends as fast as it can.
    pub per_second: Option<f64>,
    /// Length of each round's measurement window, in seconds.
    pub secs: u32,
    /// Number of unmeasured warm-up rounds, during which files accumulate or caches fill.
    pub warm_up_rounds: usize,
    /// The systems that this workload runs against.
    pub systems: &'static [Kind],
}

/// All data sets of the steady-state benchmark, in the order in which they run.
pub const DATA_SETS: [DataSet; 3] = [
    DataSet {
        keys: 500_000,
        value_bytes: 1_024,
        workloads: &[OVERWRITE, LOW_RATE, HIGH_RATE, YCSB_A, YCSB_C, LONE_PUT, LONE_GET],
    },
    DataSet { keys: 4_000, value_bytes: 65_536, workloads: &[LARGE_PUT] },
    DataSet { keys: 100_000, value_bytes: 128, workloads: &[SMALL_PUT, SMALL_GET] },
];

/// Overwrites uniformly chosen keys as fast as the system accepts them.
pub const OVERWRITE: Workload = Workload {
    name: "overwrite",
    label: "overwrites",
    put_percent: 100,
    is_zipf: false,
    callers: 256,
    per_second: None,
    secs: 7,
    warm_up_rounds: 1,
    systems: &[Kv, KvUnary, KvBaseline, Kv2Gib, Etcd, Nats, Valkey],
};

/// Overwrites keys at a fixed rate that every system can sustain on two cores. The window is long enough to contain
/// checkpoints and compactions, which determine the tail latency.
pub(crate) const LOW_RATE: Workload = Workload {
    name: "rate-2000",
    label: "2,000 overwrites a second",
    per_second: Some(2_000.0),
    secs: 30,
    warm_up_rounds: 0,
    systems: &[Kv, KvUnary, KvBaseline, Etcd, Valkey],
    ..OVERWRITE
};
/// Overwrites keys at a fixed rate of 5,000 per second. This workload is not run against etcd, or against kv with unary
/// calls, because neither can sustain that rate on two cores.
pub(crate) const HIGH_RATE: Workload = Workload {
    name: "rate-5000",
    label: "5,000 overwrites a second",
    per_second: Some(5_000.0),
    systems: &[Kv, KvBaseline, Valkey],
    ..LOW_RATE
};

pub(crate) const YCSB_A: Workload = Workload {
    name: "ycsb-a",
    label: "YCSB A",
    put_percent: 50,
    is_zipf: true,
    secs: 2,
    warm_up_rounds: 0,
    systems: &[Kv, KvBaseline, Kv2Gib, Etcd, Nats, Valkey],
    ..OVERWRITE
};
pub(crate) const YCSB_C: Workload =
    Workload { name: "ycsb-c", label: "YCSB C", put_percent: 0, is_zipf: true, secs: 2, ..OVERWRITE };

pub(crate) const LONE_PUT: Workload = Workload {
    name: "lone-put",
    label: "puts, one caller",
    callers: 1,
    secs: 1,
    warm_up_rounds: 0,
    systems: &[Kv, KvBaseline, Etcd, Valkey],
    ..OVERWRITE
};
pub(crate) const LONE_GET: Workload =
    Workload { name: "lone-get", label: "gets, one caller", put_percent: 0, ..LONE_PUT };

pub(crate) const LARGE_PUT: Workload = Workload {
    name: "put-64k",
    label: "puts of 64 KiB",
    callers: 16,
    secs: 3,
    systems: &[Kv, KvBaseline, Etcd, Valkey],
    ..OVERWRITE
};

pub(crate) const SMALL_PUT: Workload = Workload {
    name: "put-128",
    label: "puts of 128 B",
    secs: 2,
    systems: &[Kv, KvUnary, KvBaseline, KvGathered, KvLease, Etcd, Valkey],
    ..OVERWRITE
};
pub(crate) const SMALL_GET: Workload =
    Workload { name: "get-128", label: "gets of 128 B", put_percent: 0, secs: 1, ..SMALL_PUT };

/// Returns the workloads of all data sets.
pub fn all() -> impl Iterator<Item = &'static Workload> {
    DATA_SETS.iter().flat_map(|set| set.workloads)
}
