//! A saved test run: its metadata, its client operations, and the cluster events that happened during it.
//!
//! The client-side checkers mostly need only a [`History`]. A [`Run`] adds the program, the seed and the timeline of
//! faults for later inspection, and the few settings that are needed to check certain guarantees. [`super::json`]
//! defines the file format, and [`super::recorder`] writes it while the run is in progress.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{History, Mode, transactions::Transaction};

/// The version of the file format that [`super::json`] reads and writes.
pub const FORMAT: u32 = 1;

/// A test run: its metadata, client operations and cluster events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// The run's metadata, such as its seed and settings.
    pub about: RunMetadata,
    /// The run's single-key operations.
    pub history: History,
    /// The run's list-append transactions. They use different keys than the single-key operations.
    pub transactions: Vec<Transaction>,
    /// The cluster events, including injected faults, in file order.
    pub events: Vec<RunEvent>,
}

/// Describes how a test run was produced. This is the `about` line of a run file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunMetadata {
    /// The version of the file format, which must be [`FORMAT`].
    pub format: u32,
    /// The name of the program that recorded the history.
    pub program: String,
    /// The version of the program that recorded the history.
    pub version: String,
    /// The seed for the program's random choices.
    pub seed: u64,
    /// The name of the workload. If it is `append` or `counter`, the checkers parse the stored values as lists or
    /// counts (see [`super::json`]).
    pub workload: String,
    /// Display names of the nodes, such as addresses or `n1`. Events refer to a node by its 1-based index in this list.
    pub nodes: Vec<String>,
    /// Number of shards in the cluster, excluding the meta shard, or 0 if unknown.
    pub shards: u64,
    /// The start time of the run, in RFC 3339 format.
    pub started: String,
    /// The cluster and workload settings that the checkers need.
    pub settings: Settings,
}

/// The cluster and workload settings that are needed to check a run's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The durability mode of writes that don't specify one.
    pub durability: Durability,
    /// Whether writes carried session sequence numbers, which guarantee that each write takes effect at most once.
    pub sessions: bool,
    /// Maximum drift of a node's clock against the history's clock, in parts per million.
    pub clock_drift_ppm: u64,
    /// Margin added to the staleness that a node reports for each read, to allow for rounding, in microseconds.
    pub age_slack_micros: u64,
    /// Maximum number of async writes per shard that a leader may have acknowledged but not yet committed.
    pub async_commands_max: u64,
    /// All other settings, which reports display unchanged.
    #[serde(flatten)]
    pub others: BTreeMap<String, serde_json::Value>,
}

/// The serialized form of a write's durability [`Mode`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// Writes are acknowledged after a quorum has synced them.
    #[default]
    Sync,
    /// Writes are acknowledged as soon as they are in the leader's memory.
    Async,
}

/// Something that happened to the cluster during a run, such as an injected fault or a leader change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunEvent {
    /// When the event started, in microseconds since the start of the run.
    pub from_micros: u64,
    /// When the event was over, in microseconds since the start of the run. `None` if it was instantaneous or never
    /// finished.
    pub until_micros: Option<u64>,
    /// The kind of event and its details.
    pub what: RunEventData,
}

/// The kind and details of a cluster event in a test run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunEventData {
    /// A fault was injected.
    Fault {
        /// A short name for the kind of fault, such as `kill` or `partition`.
        name: String,
        /// The 1-based indexes of the affected nodes.
        nodes: Vec<u64>,
        /// A human-readable description of the fault.
        detail: String,
    },
    /// A node was observed to be the leader of a shard.
    Leader {
        /// The id of the shard that the node leads.
        shard: u64,
        /// The 1-based index of the leader's node.
        node: u64,
        /// The leader's Raft term.
        term: u64,
    },
    /// The final reads start: no more faults are injected, and every key that was written is read with a linearizable
    /// get. All acknowledged writes must be present.
    FinalReads {
        /// The event number (see [`super::Moment`]) at which the final reads start. These read back every written key
        /// after fault injection has stopped.
        event: u64,
    },
    /// A free-form remark for people who read the report.
    Note(String),
}

impl Default for RunMetadata {
    fn default() -> Self {
        Self {
            format: FORMAT,
            program: String::new(),
            version: String::new(),
            seed: 0,
            workload: String::new(),
            nodes: Vec::new(),
            shards: 0,
            started: String::new(),
            settings: Settings::default(),
        }
    }
}

impl Default for Settings {
    /// Returns the settings of a default kv cluster on a single machine, where all nodes share one clock.
    fn default() -> Self {
        Self {
            durability: Durability::Sync,
            sessions: true,
            clock_drift_ppm: 0,
            age_slack_micros: 1_000,
            async_commands_max: 1_000,
            others: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// Converts the staleness that a node reported for a read from the node's clock to the history's clock. Adds
    /// margins for clock drift and rounding, so the result is never less than the true staleness.
    #[must_use]
    pub fn age_micros(&self, reported_micros: u64) -> u64 {
        let drift = u128::from(reported_micros) * u128::from(self.clock_drift_ppm) / 1_000_000;
        let drift = u64::try_from(drift).unwrap_or(u64::MAX);
        reported_micros.saturating_add(drift).saturating_add(self.age_slack_micros)
    }
}

impl From<Durability> for Mode {
    fn from(durability: Durability) -> Self {
        match durability {
            Durability::Sync => Self::Sync,
            Durability::Async => Self::Async,
        }
    }
}

impl Run {
    /// Returns the event number (see [`super::Moment`]) at which the run starts its final reads of all written keys, or
    /// `None` if it has no such phase.
    #[must_use]
    pub fn final_reads_from(&self) -> Option<u64> {
        self.events
            .iter()
            .filter_map(|event| if let RunEventData::FinalReads { event } = event.what { Some(event) } else { None })
            .max()
    }

    /// Checks whether the run's list of injected faults can be relied on. That is the case if the run lists at least
    /// one fault, or was produced by the `chaos` tool. In any other run, faults may have occurred without being
    /// recorded.
    #[must_use]
    pub fn records_faults(&self) -> bool {
        self.about.program == "chaos"
            || self.events.iter().any(|event| matches!(event.what, RunEventData::Fault { .. }))
    }

    /// Returns the last timestamp of any operation, transaction or event, in microseconds since the start of the run.
    #[must_use]
    pub fn until_micros(&self) -> u64 {
        let operations = self
            .history
            .operations()
            .iter()
            .map(|operation| operation.completed.as_ref().map_or(operation.invoked.micros, |(at, _)| at.micros));
        let events = self.events.iter().map(|event| event.until_micros.unwrap_or(event.from_micros));
        let transactions = self
            .transactions
            .iter()
            .map(|transaction| transaction.completed.map_or(transaction.invoked, |(at, _)| at).micros);
        operations.chain(transactions).chain(events).max().unwrap_or_default()
    }
}
