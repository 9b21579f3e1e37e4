//! Makes a replica fetch checkpoint files again, under the same name as the verified files that they replace. Right
//! after a replica receives a checkpoint from a peer, one of the files is corrupted. The node is killed while the same
//! files are being fetched again, and loses power soon after it loads a state.
//!
//! At that point the WAL still refers to the first checkpoint, and the second checkpoint's directory has the same name.
//! This takes five faults in the right order within a second or two, which random faults hardly ever produce.
//!
//! *Never produced*: a corrupt file where the fault atlas disallows it, or repeated kills that keep the files from ever
//! arriving.

use fastrand::Rng;
use kv_core::{checkpoint::job::CheckpointEvent, types::ReplicaId};

use crate::simulator::{plan::Plan, world::World};

/// Percentage chance that the node is killed after each step of its checkpoint thread, while it is fetching the
/// checkpoint files again.
const KILL_PERCENT: u32 = 15;
/// Maximum number of times that a node is killed while it refetches a corrupted checkpoint. After that, the fetch is
/// allowed to finish.
const KILLS_MAX: u32 = 4;
/// Percentage chance of a power loss after each step of a node's checkpoint thread. Applies once the node has loaded a
/// checkpoint that it refetched because of injected corruption.
const POWER_PERCENT: u32 = 25;
/// Maximum delay before a killed node restarts, in microseconds.
const RESTART_MICROS_MAX: u64 = 50_000;

/// The current phase of the fault sequence that makes a replica fetch a checkpoint twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RefetchPhase {
    /// No fault is injected yet. The injector is waiting for a replica to receive a checkpoint from a peer.
    Waiting,
    /// The replica received the checkpoint files and verified them.
    Received,
    /// The replica has switched to the checkpoint that it received from a peer, so the simulator can now corrupt one of
    /// its files.
    Switched,
    /// The simulator has corrupted a file of the received checkpoint, so the replica must fetch the whole checkpoint
    /// again. `kills` is the number of times that the node was killed since then.
    Corrupt { kills: u32 },
    /// The replica has recovered from the injected file corruption by loading a checkpoint again. The next fault is a
    /// power loss.
    Loaded,
}

/// Drives the fault sequences that make a replica fetch the same checkpoint twice.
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

    /// Advances the fault sequence that makes a replica fetch a checkpoint twice, in response to an event from a node's
    /// checkpoint thread.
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
    /// Randomly chooses how many times the run makes a replica fetch a checkpoint twice. Only some seeds do so at all.
    pub(crate) fn draw_refetched(&mut self) {
        let mut rng = self.stream("refetched drawn");
        if rng.bool() && self.faults.any_enabled() && self.nodes > 2 {
            self.refetched = rng.u64(1..=4);
        }
    }
}

impl World {
    /// Injects the next fault, if one is due, in the sequence that makes a replica fetch a checkpoint twice. Called
    /// after each step of a node's checkpoint thread.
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
                    // Without stored key indexes, the next start detects the corruption and loads nothing until the
                    // files are fetched again.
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
