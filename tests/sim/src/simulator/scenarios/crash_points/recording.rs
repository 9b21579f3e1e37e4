//! The recorded runs. [`Kind::Growth`] is in [`super::growth`]. [`Kind::Faults`] is twelve seconds of three nodes, in
//! which a disk is caught in every kind of work:
//!
//! | second | event on the recorded node |
//! |---|---|
//! | 0 | its first start: log, identity, the records that create its replicas |
//! | 0 to 12 | writes, elections, recycled segments, dozens of checkpoints, merges into a base |
//! | 3 | it is cut off until the others have given up the log that it lacks, and then installs snapshots |
//! | 7.5 | it is killed, and a checkpoint file damaged: its state comes from a peer |
//! | 9.5 | it loses its power |
//!
//! *Left out*: async writes, more than three nodes, and a second fault at the same time, which the simulator's random
//! runs have; values of more than a few sectors.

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

/// The recorded node. It is the preferred leader of one shard and a follower in others.
const NODE: usize = 0;

/// The runs that are recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A founding member is cut off, damaged and crashed.
    Faults,
    /// A machine joins, gets a replica, takes part in a split, and gives a replica up.
    Growth,
}

impl Kind {
    /// The recorded node.
    pub(super) fn node(self) -> usize {
        match self {
            Self::Faults => NODE,
            Self::Growth => growth::NODE,
        }
    }

    /// Plays the run in a new world.
    pub(super) fn play(self, world: &mut World) {
        match self {
            Self::Faults => play(world),
            Self::Growth => growth::play(world),
        }
    }
}

/// A part of a recorded run.
#[derive(Clone, Debug)]
pub struct Part {
    /// Its name.
    pub name: &'static str,
    /// Its steps of the recorded disk.
    pub steps: Range<usize>,
    /// Disk states visited after a first crash at one of these steps.
    pub states: u64,
}

/// A recorded run.
pub(super) struct Recording {
    pub(super) kind: Kind,
    pub(super) plan: Plan,
    pub(super) parts: Vec<Part>,
    /// The cluster's answer to the recorded machine, if that joins.
    pub(super) newcomer: Option<JoinResponse>,
    /// The disk before each step, with the promises at that moment.
    pub(super) moments: Vec<(Image, ExpectedState)>,
    /// The digest of each state that occurred, on any node.
    pub(super) digests: BTreeMap<(ShardId, LogIndex), Digest>,
    /// Counts that show the contents of the run.
    pub(super) stats: RecordingStats,
}

/// Counts that show that the run contains what it should.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordingStats {
    /// Steps of the recorded disk.
    pub steps: usize,
    /// Checkpoints of all nodes.
    pub checkpoints: u64,
    /// New base files of the recorded node.
    pub major_compactions: usize,
    /// Snapshots installed on all nodes.
    pub installs: u64,
    /// States that came from a peer, on all nodes.
    pub states_lost: u64,
    /// Log segments given up by the recorded node.
    pub recycled: u64,
}

/// The plan of the run: small segments and tables, and checkpoints all the time.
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
    world.network.fix_all(&links);
    world.run_until(7_500_000);

    world.stop(NODE, false, "killed");
    if let Some(tape) = &mut world.tape {
        tape.record(NODE, || TapeEvent::Corrupted);
    }
    let start = world.machines[NODE].start;
    assert!(world.injector.atlas.admits_all_files(NODE, start), "the others are whole");
    let disk = &world.machines[NODE].disk;
    // All checkpoints of the meta shard are based on this file, so that no older one can replace the newest. That
    // shard's log is short, so that no raft snapshot comes first.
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
    /// Plays the run and records it.
    ///
    /// # Errors
    /// If a property fails even without a crash, or the run lacks one of its parts.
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
