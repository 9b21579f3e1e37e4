//! How a machine comes to be a member: it takes part in the founding, or joins later.

use fastrand::Rng;
use kv_core::{
    bootstrap::{BootstrapSettings, Bootstrapper},
    identity::{RefusalTracker, Starts},
    shard_map::{NodeDescription, ShardMap},
    types::{Incarnation, NodeId},
};

use super::machine::{Directory, bootstrap_record};
use crate::{disk::SimDisk, simulator::plan::Plan};

/// One machine's part in the founding.
pub struct Member {
    pub(crate) settings: BootstrapSettings,
    /// The wrong settings that the node is started with, while it has any.
    pub(crate) wrong_settings: Option<BootstrapSettings>,
    /// The running process's side of the protocol.
    pub(crate) bootstrapper: Option<Bootstrapper>,
    /// The opened directory, which waits until the cluster is founded.
    pub(crate) directory: Option<Directory>,
    pub(crate) refusals: RefusalTracker,
    /// The condition that the process says it waits for.
    pub(crate) waits_for: Option<String>,
    /// The reason for which the process ended by itself.
    pub(crate) exit_reason: Option<String>,
    /// The starts that the node's directory remembers, while the process runs.
    pub(crate) starts: Starts,
    /// Draws the random choices about starts.
    pub(crate) starts_rng: Rng,
    /// The previous process, for as long as the other nodes can't tell that it has ended.
    pub(crate) undetected_exit: Option<UndetectedExit>,
    /// A copy of the disk from an earlier moment.
    pub(crate) copy: Option<SimDisk>,
    /// Whether the disk was replaced by an older copy, so that the node may take no part.
    pub(crate) is_rolled_back: bool,
    /// The incarnations of lost disks.
    pub(crate) wiped: Vec<Incarnation>,
    pub(crate) rng: Rng,
    pub(crate) cut_percent: u32,
    /// After this many disk steps, counted over all starts until the node begins, the cut happens.
    pub(crate) countdown: Option<u64>,
    /// The kind of that cut.
    pub(crate) cut: Interruption,
    /// The number of disk steps counted so far, in all starts and all writes of the identity.
    pub(crate) steps: u64,
}

/// The end of a countdown of disk steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The power is lost, and any part of the unsynced data with it.
    Power,
    /// The power is lost, and all unsynced data with it.
    PowerAndAll,
    /// The process is killed.
    Kill,
    /// The disk is lost.
    Disk,
}

impl Member {
    pub(crate) fn new(id: NodeId, plan: &Plan, cut_percent: u32) -> Self {
        let record = bootstrap_record(plan);
        let members = record.members.iter().map(|member| (member.node, member.peer_address.clone()));
        let settings = BootstrapSettings {
            members: members.collect(),
            shards: record.shards,
            replication: record.replication,
            durability: record.durability,
        };

        Self {
            settings,
            wrong_settings: None,
            bootstrapper: None,
            directory: None,
            refusals: RefusalTracker::default(),
            waits_for: None,
            exit_reason: None,
            starts: Starts::default(),
            starts_rng: plan.stream(&format!("starts {id}")),
            undetected_exit: None,
            copy: None,
            is_rolled_back: false,
            wiped: Vec::new(),
            rng: plan.stream(&format!("member {id}")),
            cut_percent,
            countdown: None,
            cut: Interruption::Power,
            steps: 0,
        }
    }

    /// The right settings of the cluster's members.
    pub(crate) fn settings(&self) -> &BootstrapSettings {
        &self.settings
    }

    /// Notes that the process has ended.
    pub(crate) fn end(&mut self) {
        self.bootstrapper = None;
        self.directory = None;
        self.waits_for = None;
        self.refusals = RefusalTracker::default();
        self.starts = Starts::default();
    }

    /// The incarnation of the running process; 0 if none runs.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.bootstrapper.as_ref().map_or(Incarnation(0), |founder| founder.identity().incarnation)
    }
}

/// A process that has ended and still seems alive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UndetectedExit {
    pub(crate) run: u64,
    pub(crate) until: u64,
}

/// The answer to a machine that joins.
#[derive(Clone, Debug)]
pub(crate) struct JoinResponse {
    /// The node, with its new id.
    pub(crate) description: NodeDescription,
    /// The map at that time. It is gone with the process that has asked for it.
    pub(crate) map: Option<ShardMap>,
}
