//! The runs that are recorded for crash-point testing. [`Kind::Growth`] is defined in [`super::growth`].
//! [`Kind::Faults`] runs three nodes for twelve seconds, and exercises every kind of disk activity:
//!
//! | second | event on the recorded node |
//! |---|---|
//! | 0 | first start: creates the WAL, the identity file and the records for its replicas |
//! | 0 to 12 | writes, elections, segment recycling, dozens of checkpoints, major compactions |
//! | 3 | partitioned until the others have truncated the log entries it is missing, then installs Raft snapshots |
//! | 7.5 | killed, and a checkpoint file is corrupted, so it fetches that state from a peer |
//! | 9.5 | loses power |
//!
//! *Not covered*: async writes, more than three nodes, and concurrent faults, all of which the simulator's random runs
//! cover; values larger than a few sectors.

use std::{collections::BTreeMap, ops::Range};

use kv_core::types::{Digest, LogIndex, ShardId};

use super::growth;
use crate::{
    disk::image::Image,
    simulator::{
        plan::{Options, Plan, Storage},
        report::trace::Trace,
        world::{
            World,
            cluster::{
                member::JoinResponse,
                tape::{ExpectedState, Tape, TapeEvent},
            },
        },
    },
};

/// Index of the node whose disk is recorded. It is the preferred leader of one shard and a follower in the others.
const NODE: usize = 0;

/// The kind of run that is recorded for crash-point testing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A run in which an initial member is partitioned, has a file corrupted, and crashes.
    Faults,
    /// A run in which a machine joins, receives a replica, takes part in a split, and has a replica removed.
    Growth,
}

impl Kind {
    /// Returns the index of the node whose disk is recorded in this kind of run.
    pub(super) fn node(self) -> usize {
        match self {
            Self::Faults => NODE,
            Self::Growth => growth::NODE,
        }
    }

    /// Executes this kind of run in `world`, which must be newly created.
    pub(super) fn play(self, world: &mut World) {
        match self {
            Self::Faults => play(world),
            Self::Growth => growth::play(world),
        }
    }
}

/// A named phase of a recorded run, such as a join or a split.
#[derive(Clone, Debug)]
pub struct Part {
    /// The name of the phase, as shown in the test summary.
    pub name: &'static str,
    /// The range of recorded disk operations that belong to this phase of the run.
    pub steps: Range<usize>,
    /// Number of disk states checked after a first crash during this phase.
    pub states: u64,
}

/// A recording of one machine's disk throughout a simulation run, used for crash-point testing.
pub(super) struct Recording {
    pub(super) kind: Kind,
    pub(super) plan: Plan,
    pub(super) parts: Vec<Part>,
    /// The cluster's response to the recorded machine's join request, or `None` if the machine is an initial member.
    pub(super) newcomer: Option<JoinResponse>,
    /// An image of the disk before each disk operation, with the state that must be recoverable after a crash at that
    /// point.
    pub(super) moments: Vec<(Image, ExpectedState)>,
    /// The digest of every replica state that occurred on any node, by shard and log index.
    pub(super) digests: BTreeMap<(ShardId, LogIndex), Digest>,
    /// Statistics on what happened in the recorded run.
    pub(super) stats: RecordingStats,
}

/// Statistics on a recorded run, used to confirm that it exercises the intended kinds of disk activity.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordingStats {
    /// Number of disk operations in the recorded run, each of which is a possible crash point.
    pub steps: usize,
    /// Number of checkpoints written, across all nodes.
    pub checkpoints: u64,
    /// Number of major compactions on the recorded node, each of which writes a new base file.
    pub major_compactions: usize,
    /// Number of Raft snapshots installed, across all nodes.
    pub installs: u64,
    /// Number of replica states that were lost and fetched from a peer, across all nodes.
    pub states_lost: u64,
    /// Number of WAL segments that the recorded node recycled.
    pub recycled: u64,
}

/// Returns the plan for a recorded run, with small WAL segments, small memtables and very frequent checkpoints.
pub(super) fn plan(seed: u64) -> Plan {
    let mut plan = Plan::draw(seed, Options { sim_secs: Some(12), light: true });
    plan.shards = 2;
    plan.storage = Storage::MIXED;
    plan.segment_bytes = 16 * 1024;
    plan.log_bytes_max = 4 * plan.segment_bytes;
    plan.settings.block_bytes_max = 4 * 1024;
    plan.settings.checkpoint_ticks = 3;
    plan.settings.active_bytes_max = 2 * 1024;
    plan.settings.kept_bytes_max = 512;
    plan.settings.checkpoint_percent = 50;
    plan.settings.hand_over_ticks = 20;
    plan.settings.hand_over_pause_ticks = 40;
    plan.workload.operations_per_second = 40;
    plan.workload.keys = 12;
    plan.workload.value_bytes_max = 300;
    plan.workload.reads_percent = 10;
    plan
}

fn play(world: &mut World) {
    world.run_until(3_000_000);

    let links = world.peer_links_of(NODE);
    world.network.cut_all(&links);
    world.run_until(5_500_000);
    world.network.uncut_all(&links);
    world.run_until(7_500_000);

    world.stop(NODE, false, "killed");
    if let Some(tape) = &mut world.tape {
        tape.record(NODE, || TapeEvent::Corrupted);
    }
    let start = world.machines[NODE].start;
    assert!(world.injector.atlas.admits_all_files(NODE, start), "the others are whole");
    let disk = &world.machines[NODE].disk;
    // All of the meta shard's checkpoints build on this base file, so the node can't fall back to an older checkpoint.
    // That shard's log is short, so no Raft snapshot arrives first.
    if let Some(path) = disk.paths().into_iter().find(|path| path.contains("base-")) {
        disk.flip_bit(&path, 300);
    }
    world.schedule_start(NODE, 100_000);
    world.run_until(9_500_000);

    world.stop(NODE, true, "crashed");
    world.schedule_start(NODE, 100_000);
    world.run_until(12_000_000);
}

impl Recording {
    /// Executes a run of the given kind and records one machine's disk.
    ///
    /// # Errors
    /// Fails if a property is violated even without an injected crash, or if one of the run's expected phases, such as
    /// a split, left no evidence on disk.
    pub(super) fn record(kind: Kind, seed: u64) -> Result<Self, String> {
        let plan = if kind == Kind::Growth { growth::plan(seed) } else { plan(seed) };
        let node = kind.node();
        let mut world = World::new(plan.clone(), Trace::new(None));
        world.tape = Some(Tape::new(node, &world.machines[node].disk));
        kind.play(&mut world);
        if let Some(violation) = world.failure.take() {
            return Err(violation.to_string());
        }

        let mut stats = RecordingStats {
            checkpoints: world.counts.checkpoints,
            installs: world.counts.installs,
            states_lost: world.counts.states_lost,
            recycled: world.machines[node].segments_recycled(),
            ..RecordingStats::default()
        };

        let tape = world.tape.take().expect("it was put in above");
        let shards: Vec<ShardId> = (0..=plan.shards).map(ShardId).collect();
        let moments = tape.end(ExpectedState::default(), &shards)?;
        stats.steps = moments.len();
        let is_compacting = |(image, _): &(Image, ExpectedState)| {
            image.disk().paths().iter().any(|path| path.contains("base-") && path.ends_with(".new"))
        };
        stats.major_compactions =
            moments.windows(2).filter(|two| !is_compacting(&two[0]) && is_compacting(&two[1])).count();

        let (parts, newcomer) = match kind {
            Kind::Faults => (vec![Part { name: "faults", steps: 0..moments.len(), states: 0 }], None),
            Kind::Growth => (growth::parts(&moments)?, growth::join_response(&world, &moments)),
        };
        Ok(Self { kind, parts, newcomer, plan, moments, digests: world.observer.digests(), stats })
    }
}
