//! Checkpoint files that a replica fetches again under the name of their proven predecessors. A replica has just
//! received a checkpoint from a peer, and one of its files rots. The node is killed while the same files arrive once
//! more, and loses its power soon after it has loaded something.
//!
//! The log still names the first checkpoint then, and the directory of the second has the same name. This takes five
//! faults in this order within a second or two, which random faults hardly ever produce.
//!
//! *Never produced*: a rotten file where the atlas does not allow it, and more kills than let the files arrive in the
//! end.

use fastrand::Rng;
use kv_core::{checkpoint::job::CheckpointEvent, types::ReplicaId};

use crate::simulator::{plan::Plan, world::World};

/// While files arrive again: percentage of the checkpoint thread's steps after which the node is killed.
const KILL_PERCENT: u32 = 15;
/// The most kills before the files are left to arrive.
const KILLS_MAX: u32 = 4;
/// Once the state is loaded: percentage of steps after which the power is lost.
const POWER_PERCENT: u32 = 25;
/// A killed node starts again within this many microseconds.
const RESTART_MICROS_MAX: u64 = 50_000;

/// The progress of the chain of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RefetchPhase {
    /// No replica has received a checkpoint yet.
    Waiting,
    /// The files have arrived and are proven.
    Received,
    /// The replica uses the files; one may rot.
    Switched,
    /// A file has rotted, and all must arrive again.
    Corrupt { kills: u32 },
    /// The replica has loaded a state again.
    Loaded,
}

/// Drives the chains of faults.
#[derive(Debug)]
pub(crate) struct Refetches {
    rng: Rng,
    left: u64,
    stage: RefetchPhase,
    at: (usize, ReplicaId),
}

impl Refetches {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            rng: plan.stream("refetched"),
            left: plan.refetched,
            stage: RefetchPhase::Waiting,
            at: (0, ReplicaId(0)),
        }
    }

    /// Advances the chain by an event of a checkpoint thread.
    pub(crate) fn observe(&mut self, node: usize, event: &CheckpointEvent) {
        if self.left == 0 {
            return;
        }
        match (self.stage, event) {
            (RefetchPhase::Waiting, CheckpointEvent::Verified { replica, .. }) => {
                self.stage = RefetchPhase::Received;
                self.at = (node, *replica);
            }
            (RefetchPhase::Received, CheckpointEvent::Loaded { replica, .. }) if (node, *replica) == self.at => {
                self.stage = RefetchPhase::Switched;
            }
            (RefetchPhase::Corrupt { .. }, CheckpointEvent::Loaded { replica, .. }) if (node, *replica) == self.at => {
                self.stage = RefetchPhase::Loaded;
            }
            _ => {}
        }
    }
}

impl Plan {
    /// Draws how many chains there are; only some seeds have any.
    pub(crate) fn draw_refetched(&mut self) {
        let mut rng = self.stream("refetched drawn");
        if rng.bool() && self.faults.happen() && self.nodes > 2 {
            self.refetched = rng.u64(1..=4);
        }
    }
}

impl World {
    /// Injects the chain's next fault after a step of a checkpoint thread, if it is due.
    pub(crate) fn refetch(&mut self, node: usize) {
        let Refetches { rng, left, stage, at } = &mut self.refetches;
        if *left == 0 || self.quiet || node != at.0 {
            return;
        }

        let own = format!("files/r{}/", at.1);
        let (next, power) = match *stage {
            RefetchPhase::Waiting | RefetchPhase::Received => return,
            RefetchPhase::Switched => {
                let is_corrupt = self.corrupt_file(node, &format!("{own}set-"), false).is_some();
                if is_corrupt {
                    // Without stored indexes the next start finds the rot, and loads nothing before the files are back.
                    self.machines[node].store.lose();
                }
                (if is_corrupt { RefetchPhase::Corrupt { kills: 0 } } else { RefetchPhase::Waiting }, false)
            }
            RefetchPhase::Corrupt { kills } => {
                let comes =
                    self.machines[node].disk.paths().iter().any(|path| path.starts_with(&format!("{own}staging-")));
                if !comes || kills >= KILLS_MAX || rng.u32(..100) >= KILL_PERCENT {
                    return;
                }
                (RefetchPhase::Corrupt { kills: kills + 1 }, false)
            }
            RefetchPhase::Loaded if rng.u32(..100) < POWER_PERCENT => {
                *left -= 1;
                self.counts.refetched += 1;
                (RefetchPhase::Waiting, true)
            }
            RefetchPhase::Loaded => return,
        };

        self.refetches.stage = next;
        if next == RefetchPhase::Waiting && !power {
            return;
        }

        self.stop(node, power, "lost while files came again");
        let after = self.refetches.rng.u64(..=RESTART_MICROS_MAX);
        self.schedule_start(node, after);
    }
}
