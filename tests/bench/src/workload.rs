//! The workloads for all systems.

/// The promise behind a system's answers. Only systems with the same promise are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// A write is on the disks of a majority.
    QuorumDisk,
    /// A write is in the memory of the leader or master.
    LeaderMemory,
    /// A read is linearizable or, for Redis, has the master's value.
    Read,
}

/// A load with a name.
#[derive(Debug)]
pub struct Workload {
    /// Its name.
    pub name: &'static str,
    /// The promise that it needs.
    pub tier: Tier,
    /// Number of outstanding operations.
    pub out: u32,
    /// Size of each value in bytes.
    pub value_bytes: usize,
    /// Whether each put creates a new key instead of changing an existing one.
    pub is_new: bool,
}

const fn workload(name: &'static str, tier: Tier, out: u32, value_bytes: usize) -> Workload {
    Workload { name, tier, out, value_bytes, is_new: false }
}

/// All workloads: 16-byte keys, chosen uniformly unless they are new.
pub const ALL: &[Workload] = &[
    workload("put-1", Tier::QuorumDisk, 1, 128),
    workload("put-64", Tier::QuorumDisk, 64, 128),
    workload("put-256", Tier::QuorumDisk, 256, 128),
    workload("put-64-1k", Tier::QuorumDisk, 64, 1_024),
    workload("put-16-64k", Tier::QuorumDisk, 16, 65_536),
    Workload { is_new: true, ..workload("new-256", Tier::QuorumDisk, 256, 128) },
    workload("get-1", Tier::Read, 1, 128),
    workload("get-64", Tier::Read, 64, 128),
    workload("get-256", Tier::Read, 256, 128),
    workload("async-put-64", Tier::LeaderMemory, 64, 128),
    workload("async-put-256", Tier::LeaderMemory, 256, 128),
];

/// Workloads that keep kv's servers busy all the time. They run only if they are named.
pub const SATURATING: &[Workload] =
    &[workload("put-4096", Tier::QuorumDisk, 4_096, 128), workload("get-4096", Tier::Read, 4_096, 128)];

/// The workloads with these names, in this order; all if there are none.
///
/// # Errors
/// An unknown name. The message lists the known ones.
pub fn named(names: &[String]) -> Result<Vec<&'static Workload>, String> {
    if names.is_empty() {
        return Ok(ALL.iter().collect());
    }
    let find = |name: &String| {
        ALL.iter().chain(SATURATING).find(|workload| workload.name == name).ok_or_else(|| {
            let known: Vec<_> = ALL.iter().chain(SATURATING).map(|workload| workload.name).collect();
            format!("there is no workload {name:?}; there are {}", known.join(", "))
        })
    };
    names.iter().map(find).collect()
}

impl Workload {
    /// The name of its operation.
    pub fn operation(&self) -> &'static str {
        match self.tier {
            Tier::Read => "get",
            Tier::LeaderMemory => "async put",
            Tier::QuorumDisk if self.is_new => "put of new keys",
            Tier::QuorumDisk => "put",
        }
    }

    /// A description.
    pub fn describe(&self) -> String {
        let what = match self.tier {
            Tier::QuorumDisk if self.is_new => "puts of new keys, on the disks of a majority",
            Tier::QuorumDisk => "puts, on the disks of a majority",
            Tier::LeaderMemory => "puts, in one memory",
            Tier::Read => "gets",
        };
        format!("{what}, {} outstanding, values of {} B", self.out, self.value_bytes)
    }
}
