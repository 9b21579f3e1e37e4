//! A saved run: its description, its operations, and the events of the cluster meanwhile.
//!
//! A [`History`] is all that the judges of clients need. A [`Run`] also has the program, the seed and the faults with
//! their times, for people who look at it later, and the few settings without which some promises can't be judged.
//! [`super::json`] is its form on disk, and [`super::recorder`] writes it while it happens.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{History, Mode, transactions::Transaction};

/// The number of the format that [`super::json`] writes and reads.
pub const FORMAT: u32 = 1;

/// A run: its description, its operations and its events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// The description.
    pub about: RunMetadata,
    /// The operations.
    pub history: History,
    /// The transactions on lists. Their keys are not those of the operations.
    pub transactions: Vec<Transaction>,
    /// The events of the cluster, faults included, in the order of the file.
    pub events: Vec<RunEvent>,
}

/// The description of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunMetadata {
    /// The format of the file: [`FORMAT`].
    pub format: u32,
    /// The program that made the history.
    pub program: String,
    /// Its version.
    pub version: String,
    /// The seed of the program's choices.
    pub seed: u64,
    /// The workload's name. `append` and `counter` define how values are read (see [`super::json`]).
    pub workload: String,
    /// The nodes as people name them: addresses, or `n1`. Events name a node by its number, from 1.
    pub nodes: Vec<String>,
    /// How many shards the cluster has, the meta shard not counted; 0 if it is not known.
    pub shards: u64,
    /// When the run began, in the form of RFC 3339.
    pub started: String,
    /// The settings that judges need.
    pub settings: Settings,
}

/// The settings of a cluster and a load that judges need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The moment of acknowledgement of writes that don't name one.
    pub durability: Durability,
    /// Whether writes carried session numbers. Then each takes effect at most once.
    pub sessions: bool,
    /// Maximum difference between the rate of a node's clock and that of the history's clock, in millionths.
    pub clock_drift_ppm: u64,
    /// Microseconds that are added to every age that a node tells, for the rounding of its unit.
    pub age_slack_micros: u64,
    /// Maximum number of async writes of a shard that a leader may have acknowledged and not committed.
    pub async_commands_max: u64,
    /// Further settings, shown as they are.
    #[serde(flatten)]
    pub others: BTreeMap<String, serde_json::Value>,
}

/// [`Mode`] as the format spells it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// After a majority has synced it.
    #[default]
    Sync,
    /// From the leader's memory.
    Async,
}

/// An event of the cluster, which may be a fault that was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunEvent {
    /// Its beginning, in microseconds since the run began.
    pub from_micros: u64,
    /// Its end; `None` if it was a single moment, or never ended.
    pub until_micros: Option<u64>,
    /// The event.
    pub what: RunEventData,
}

/// The kinds of events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunEventData {
    /// A fault was injected.
    Fault {
        /// The short name of its kind, such as `kill` or `partition`.
        name: String,
        /// The nodes that it concerned, from 1.
        nodes: Vec<u64>,
        /// Details for people.
        detail: String,
    },
    /// A node was seen to lead a shard.
    Leader {
        /// The shard.
        shard: u64,
        /// The node, from 1.
        node: u64,
        /// The term in which it leads.
        term: u64,
    },
    /// No fault is made from here on, and linearizable gets read every key that was written. All acknowledged writes
    /// must be there.
    FinalReads {
        /// The number of the first event (as in [`super::Moment`]) that belongs to them.
        event: u64,
    },
    /// Any other remark for readers.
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
    /// The settings of a kv cluster with its defaults on one machine, where all nodes share one clock.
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
    /// An age that a node told, converted to the clock of the history. It is never less than the real age.
    #[must_use]
    pub fn age_micros(&self, told_micros: u64) -> u64 {
        let drift = u128::from(told_micros) * u128::from(self.clock_drift_ppm) / 1_000_000;
        let drift = u64::try_from(drift).unwrap_or(u64::MAX);
        told_micros.saturating_add(drift).saturating_add(self.age_slack_micros)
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
    /// The number of the event (as in [`super::Moment`]) with which the final reads begin, if the run has any.
    #[must_use]
    pub fn final_reads_from(&self) -> Option<u64> {
        self.events
            .iter()
            .filter_map(|event| if let RunEventData::FinalReads { event } = event.what { Some(event) } else { None })
            .max()
    }

    /// Whether the run records its faults. That is known of runs with a fault and of all runs of `chaos`. In any other
    /// run without faults, there may have been none, or nothing recorded them.
    #[must_use]
    pub fn records_faults(&self) -> bool {
        self.about.program == "chaos"
            || self.events.iter().any(|event| matches!(event.what, RunEventData::Fault { .. }))
    }

    /// The moment of the last event, in microseconds since the run began.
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
