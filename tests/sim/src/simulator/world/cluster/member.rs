//! State for the two ways in which a machine becomes a cluster member: taking part in bootstrap, or joining later.

use fastrand::Rng;
use kv_core::{
    bootstrap::{BootstrapSettings, Bootstrapper},
    identity::{RefusalTracker, Starts},
    shard_map::{NodeDescription, ShardMap},
    types::{Incarnation, NodeId},
};

use super::machine::{Directory, bootstrap_record};
use crate::{disk::SimDisk, simulator::plan::Plan};

/// The bootstrap state of a machine that is one of the cluster's initial members.
pub struct Member {
    pub(crate) settings: BootstrapSettings,
    /// Incorrect bootstrap settings to start the node with, while a misconfiguration is injected.
    pub(crate) wrong_settings: Option<BootstrapSettings>,
    /// The running process's state machine for the bootstrap protocol.
    pub(crate) bootstrapper: Option<Bootstrapper>,
    /// The opened data directory, held until the cluster is bootstrapped.
    pub(crate) directory: Option<Directory>,
    pub(crate) refusals: RefusalTracker,
    /// What the bootstrapping process last reported that it is waiting for.
    pub(crate) waits_for: Option<String>,
    /// The reason that the process gave when it exited on its own.
    pub(crate) exit_reason: Option<String>,
    /// The startup history stored in the node's data directory, which is used to detect nodes that run on a stale copy
    /// of their disk. Valid only while the process is running.
    pub(crate) starts: Starts,
    /// Random number generator for simulating what peers know about this node's restarts, such as how long an exited
    /// process still appears alive to them.
    pub(crate) starts_rng: Rng,
    /// The node's previous process, if it has exited but still appears alive to its peers.
    pub(crate) undetected_exit: Option<UndetectedExit>,
    /// An earlier copy of the node's disk, which a fault may later restore.
    pub(crate) copy: Option<SimDisk>,
    /// Whether the disk was replaced by an older copy, in which case the node must not take part in the cluster.
    pub(crate) is_rolled_back: bool,
    /// The incarnation ids (random data directory ids) that this machine had before each wipe of its disk.
    pub(crate) wiped: Vec<Incarnation>,
    pub(crate) rng: Rng,
    pub(crate) cut_percent: u32,
    /// Number of disk operations left before the fault in `interruption` is injected. The countdown continues across
    /// restarts, until the node has finished bootstrap and is running.
    pub(crate) countdown: Option<u64>,
    /// The fault to inject when `countdown`, the number of remaining disk operations, reaches zero.
    pub(crate) interruption: Interruption,
    /// Number of disk operations that the node has performed during bootstrap. The count accumulates across process
    /// restarts, and includes the writes of the node's identity file.
    pub(crate) steps: u64,
}

/// A kind of fault that the simulator injects into a bootstrapping process after a set number of disk operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The machine loses power, and an arbitrary subset of its unsynced writes is lost.
    Power,
    /// The machine loses power, and all its unsynced writes are lost.
    PowerAndAll,
    /// The process is killed, but the disk loses no data.
    Kill,
    /// The machine's disk is replaced by an empty one.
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
            interruption: Interruption::Power,
            steps: 0,
        }
    }

    /// Returns the cluster's correct bootstrap settings, ignoring any injected misconfiguration.
    pub(crate) fn settings(&self) -> &BootstrapSettings {
        &self.settings
    }

    /// Clears the per-process bootstrap state after the process exits.
    pub(crate) fn end(&mut self) {
        self.bootstrapper = None;
        self.directory = None;
        self.waits_for = None;
        self.refusals = RefusalTracker::default();
        self.starts = Starts::default();
    }

    /// Returns the incarnation id (the random id of the data directory) that the running process uses, or 0 if no
    /// process is running.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.bootstrapper.as_ref().map_or(Incarnation(0), |founder| founder.identity().incarnation)
    }
}

/// A process that exited but still appears alive to its peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UndetectedExit {
    pub(crate) run: u64,
    pub(crate) until: u64,
}

/// The response that a machine receives when it joins the cluster.
#[derive(Clone, Debug)]
pub(crate) struct JoinResponse {
    /// The description of the joining node, including its newly assigned id.
    pub(crate) description: NodeDescription,
    /// The shard map at the time of the join. It is lost when the process that requested the join exits.
    pub(crate) map: Option<ShardMap>,
}
