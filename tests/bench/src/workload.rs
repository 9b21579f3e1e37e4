//! The loads of the steady-state benchmark, and the data on which they run.

use crate::kind::Kind::{self, Etcd, Kv, KvBaseline, KvGathered, KvLease, KvUnary, Valkey};

/// Keys that are written once into a new cluster, which then serves several loads.
#[derive(Debug)]
pub struct DataSet {
    /// The number of keys.
    pub keys: u64,
    /// The size of each value.
    pub value_bytes: usize,
    /// The loads in their order. The share of puts falls, so that a load inherits few merges from the load before it.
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
    /// The length of the measured window.
    pub secs: u32,
    /// The systems that get this load.
    pub systems: &'static [Kind],
}

/// All data sets.
pub const DATA_SETS: [DataSet; 3] = [
    DataSet {
        keys: 500_000,
        value_bytes: 1_024,
        workloads: &[OVERWRITE, HALF_RATE, YCSB_A, YCSB_B, YCSB_C, LONE_PUT, LONE_GET],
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
    secs: 48,
    systems: &[Kv, KvUnary, KvBaseline, Etcd, Valkey],
};
/// Overwrites that are due at half the rate which the same system has reached in [`OVERWRITE`].
pub const HALF_RATE: Workload = Workload { name: "half-rate", label: "overwrites at half rate", secs: 20, ..OVERWRITE };

/// The first load with gets.
pub const YCSB_A: Workload =
    Workload { name: "ycsb-a", label: "YCSB A", put_percent: 50, is_zipf: true, secs: 20, ..OVERWRITE };
pub(crate) const YCSB_B: Workload = Workload { name: "ycsb-b", label: "YCSB B", put_percent: 5, secs: 10, ..YCSB_A };
pub(crate) const YCSB_C: Workload = Workload { name: "ycsb-c", label: "YCSB C", put_percent: 0, secs: 8, ..YCSB_A };

pub(crate) const LONE_PUT: Workload = Workload {
    name: "lone-put",
    label: "puts of one caller",
    callers: 1,
    secs: 2,
    systems: &[Kv, KvUnary, Etcd, Valkey],
    ..OVERWRITE
};
pub(crate) const LONE_GET: Workload =
    Workload { name: "lone-get", label: "gets of one caller", put_percent: 0, secs: 1, ..LONE_PUT };

pub(crate) const LONG_PUT: Workload = Workload {
    name: "put-64k",
    label: "puts of 64 KiB",
    callers: 16,
    secs: 12,
    systems: &[Kv, KvBaseline, Etcd, Valkey],
    ..OVERWRITE
};

pub(crate) const SHORT_PUT: Workload = Workload {
    name: "put-128",
    label: "puts of 128 B",
    secs: 36,
    systems: &[Kv, KvUnary, KvBaseline, KvGathered, Etcd, Valkey],
    ..OVERWRITE
};
pub(crate) const SHORT_GET: Workload = Workload {
    name: "get-128",
    label: "gets of 128 B",
    put_percent: 0,
    secs: 4,
    systems: &[Kv, KvUnary, KvBaseline, KvGathered, KvLease, Etcd, Valkey],
    ..OVERWRITE
};

/// The loads of all data sets.
pub fn all() -> impl Iterator<Item = &'static Workload> {
    DATA_SETS.iter().flat_map(|set| set.workloads)
}
