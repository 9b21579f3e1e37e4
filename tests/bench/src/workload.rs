//! The loads of the steady-state benchmark, and the data on which they run.

use crate::kind::Kind::{self, Etcd, Kv, Kv2Gib, KvBaseline, KvGathered, KvLease, KvUnary, Valkey};

/// Keys that are written once into a new cluster, which then serves several loads.
#[derive(Debug)]
pub struct DataSet {
    /// The number of keys.
    pub keys: u64,
    /// The size of each value.
    pub value_bytes: usize,
    /// The loads in their order.
    pub workloads: &'static [Workload],
}

/// A load with a name.
#[derive(Debug)]
pub struct Workload {
    /// The name on the command line and in the results.
    pub name: &'static str,
    /// The name in the manual.
    pub label: &'static str,
    /// The share of puts. The other operations are gets.
    pub put_percent: u8,
    /// Whether keys are chosen as YCSB does, or else uniformly.
    pub is_zipf: bool,
    /// The most operations that are outstanding.
    pub callers: u32,
    /// The rate at which operations are due, for every system; `None` if each caller sends as fast as it can.
    pub per_second: Option<f64>,
    /// The length of a round's measured window.
    pub secs: u32,
    /// The rounds before the measured ones, in which files pile up or caches fill.
    pub warm_up_rounds: usize,
    /// The systems that get this load.
    pub systems: &'static [Kind],
}

/// All data sets.
pub const DATA_SETS: [DataSet; 3] = [
    DataSet {
        keys: 500_000,
        value_bytes: 1_024,
        workloads: &[OVERWRITE, LOW_RATE, HIGH_RATE, YCSB_A, YCSB_C, LONE_PUT, LONE_GET],
    },
    DataSet { keys: 4_000, value_bytes: 65_536, workloads: &[LONG_PUT] },
    DataSet { keys: 100_000, value_bytes: 128, workloads: &[SHORT_PUT, SHORT_GET] },
];

/// Uniform overwrites, as fast as the system takes them.
pub const OVERWRITE: Workload = Workload {
    name: "overwrite",
    label: "overwrites",
    put_percent: 100,
    is_zipf: false,
    callers: 256,
    per_second: None,
    secs: 7,
    warm_up_rounds: 1,
    systems: &[Kv, KvUnary, KvBaseline, Kv2Gib, Etcd, Valkey],
};

/// A rate that every system sustains on two cores.
pub(crate) const LOW_RATE: Workload = Workload {
    name: "rate-2000",
    label: "2,000 overwrites a second",
    per_second: Some(2_000.0),
    secs: 2,
    warm_up_rounds: 0,
    systems: &[Kv, KvUnary, KvBaseline, Etcd, Valkey],
    ..OVERWRITE
};
/// On two cores, single calls to kv or etcd would only show a growing backlog at this rate.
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
    systems: &[Kv, KvBaseline, Kv2Gib, Etcd, Valkey],
    ..OVERWRITE
};
pub(crate) const YCSB_C: Workload =
    Workload { name: "ycsb-c", label: "YCSB C", put_percent: 0, is_zipf: true, secs: 2, ..OVERWRITE };

pub(crate) const LONE_PUT: Workload = Workload {
    name: "lone-put",
    label: "puts of one caller",
    callers: 1,
    secs: 1,
    warm_up_rounds: 0,
    systems: &[Kv, KvBaseline, Etcd, Valkey],
    ..OVERWRITE
};
pub(crate) const LONE_GET: Workload =
    Workload { name: "lone-get", label: "gets of one caller", put_percent: 0, ..LONE_PUT };

pub(crate) const LONG_PUT: Workload = Workload {
    name: "put-64k",
    label: "puts of 64 KiB",
    callers: 16,
    secs: 3,
    systems: &[Kv, KvBaseline, Etcd, Valkey],
    ..OVERWRITE
};

pub(crate) const SHORT_PUT: Workload = Workload {
    name: "put-128",
    label: "puts of 128 B",
    secs: 2,
    systems: &[Kv, KvUnary, KvBaseline, KvGathered, KvLease, Etcd, Valkey],
    ..OVERWRITE
};
pub(crate) const SHORT_GET: Workload =
    Workload { name: "get-128", label: "gets of 128 B", put_percent: 0, secs: 1, ..SHORT_PUT };

/// The loads of all data sets.
pub fn all() -> impl Iterator<Item = &'static Workload> {
    DATA_SETS.iter().flat_map(|set| set.workloads)
}
