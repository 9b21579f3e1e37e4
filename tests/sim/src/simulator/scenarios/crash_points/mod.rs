//! Crashes at every step. One machine of a recorded run loses its power before each change of its disk, and is started
//! again on every legal state that the crash can leave.
//!
//! A whole cluster for each of a million states would take days. Each [`Kind`] of run is therefore recorded once:
//! images of one machine's disk, and the promises that the machine had made by then ([`tape`](crate::simulator::world::cluster::tape)). For each image the
//! machine's process is started alone, with the same code as in production and with silent peers, and judged against
//! the promises ([`restart`]). These include all that the node has reported as synced, voted and acknowledged, since
//! nothing leaves a node before its batch is synced.
//!
//! Some of these starts are recorded in turn, and crashed again at every step of the recovery, and at a batch that is
//! written where a torn one stood before. In others the process is first only killed. Its unsynced writes are then
//! still in the page cache, the next start finds them there and writes more, and then the power is lost. The key index
//! is not part of the promises: it may be in the state of any earlier moment. For a sample of steps the whole cluster
//! continues ([`cluster`]), and must recover as after any fault.
//!
//! *Left out*: the cases that [`recording`] lists as missing from the recorded run, and the states beyond the bound of
//! [`mod@subsets`]; crashes of two machines at once, damage on top of a crash, and more than two crashes without
//! progress in between. The random runs of the simulator have the last three.

pub(crate) mod cluster;
mod growth;
mod recording;
mod restart;
mod subsets;

use std::fmt;

use fastrand::Rng;

use self::{recording::Recording, restart::Restarter, subsets::subsets};
use crate::{
    disk::{SimDisk, image::Image},
    simulator::world::cluster::tape::{ExpectedState, Tape},
};

pub use self::recording::{Kind, Part, RecordingStats};

/// The amount of work to do.
#[derive(Clone, Copy, Debug)]
pub struct CrashTestConfig {
    /// The run that is recorded.
    pub kind: Kind,
    /// The seed of the recorded run.
    pub seed: u64,
    /// The approximate number of disk states to visit.
    pub states: u64,
    /// The number of whole clusters that continue after a crash.
    pub clusters: u64,
}

/// The results.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The contents of the recorded run.
    pub stats: RecordingStats,
    /// Its parts.
    pub parts: Vec<Part>,
    /// Disk states visited after one crash.
    pub first: u64,
    /// Steps of which all legal states were visited.
    pub complete: u64,
    /// Disk states visited after a second crash, during the recovery from the first.
    pub in_recovery: u64,
    /// Disk states visited after a second crash, during the batch that was written in place of a torn one.
    pub same_block: u64,
    /// Disk states visited after a kill: that of the kill itself, and those of crashes during or after the next start.
    pub after_kill: u64,
    /// Replicas whose state was compared with that in the recorded run.
    pub compared: u64,
    /// Replicas at an index whose state did not occur in the recorded run.
    pub not_seen: u64,
    /// Whole clusters that continued after a crash.
    pub clusters: u64,
    /// The first failure, with its place.
    pub failure: Option<String>,
}

impl Summary {
    /// The number of all disk states on which a machine was started.
    #[must_use]
    pub fn states(&self) -> u64 {
        self.first + self.in_recovery + self.same_block + self.after_kill
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let looks = &self.stats;
        writeln!(
            f,
            "{} steps of a disk; {} checkpoints, {} merges, {} snapshots installed, {} states fetched, {} segments recycled",
            looks.steps, looks.checkpoints, looks.major_compactions, looks.installs, looks.states_lost, looks.recycled
        )?;
        writeln!(
            f,
            "{} disk states: {} after one crash ({} steps in all legal states), {} after another in the recovery, {} after \
             another in the same block, {} after a kill",
            self.states(),
            self.first,
            self.complete,
            self.in_recovery,
            self.same_block,
            self.after_kill
        )?;
        for Part { name, steps, states } in &self.parts {
            writeln!(f, "{name}: steps {steps:?}, {states} states after one crash")?;
        }
        write!(
            f,
            "{} states of replicas compared, {} at an index not seen in the run; {} clusters went on",
            self.compared, self.not_seen, self.clusters
        )
    }
}

/// Records the run and crashes its machine at every step.
#[must_use]
pub fn run(effort: CrashTestConfig) -> Summary {
    let mut summary = Summary::default();
    match Recording::record(effort.kind, effort.seed) {
        Err(what) => summary.failure = Some(format!("the story does not hold: {what}")),
        Ok(recording) => {
            summary.stats = recording.stats;
            summary.parts.clone_from(&recording.parts);
            let mut crasher = Crasher {
                restarter: Restarter::new(&recording),
                rng: Rng::with_seed(effort.seed),
                states: effort.states,
                summary: &mut summary,
            };
            let failure = crasher.crash_everywhere(&recording).err();
            let compared = crasher.restarter.compared;
            let not_seen = crasher.restarter.not_seen;
            summary.compared = compared;
            summary.not_seen = not_seen;
            summary.failure = failure;
            if summary.failure.is_none() {
                summary.failure =
                    cluster::continue_after_crashes(&recording, effort.clusters, &mut summary.clusters).err();
            }
        }
    }
    summary
}

/// The number of states to visit for each step of a recovery.
const RECOVERY_SUBSETS: usize = 3;
/// The key index may be in the state of a moment that lies at most so many steps back.
const TREE_MOMENTS_BACK: usize = 300;
/// The number of states to visit for each step of a write in place of a torn block.
const SAME_BLOCK_SUBSETS: usize = 32;
/// The most bytes of that write: several sectors.
const SAME_BLOCK_BYTES: usize = 1_600;

struct Crasher<'a> {
    restarter: Restarter<'a>,
    rng: Rng,
    states: u64,
    summary: &'a mut Summary,
}

impl Crasher<'_> {
    /// Visits states of every step. Half of the states are for first crashes, spread evenly over the steps; the share
    /// that a step does not need goes to the later ones. If there are fewer states than steps, the steps are drawn. An
    /// eighth of the states is for kills, and the rest for second crashes.
    fn crash_everywhere(&mut self, recording: &Recording) -> Result<(), String> {
        let steps = recording.moments.len() as u64;
        for (number, (image, promise)) in (0..).zip(&recording.moments) {
            let promise = &self.with_stale_tree(recording, number as usize, promise);
            self.kill_first(image, promise, self.states / 8 * (number + 1) / steps)
                .map_err(|what| format!("step {number}, killed: {what}"))?;

            let left = (self.states / 2).saturating_sub(self.summary.first);
            let most = left / (steps - number) + u64::from(self.rng.u64(..steps - number) < left % (steps - number));
            if most == 0 {
                continue;
            }

            let unsynced = image.unsynced();
            let (chosen, complete) = subsets(unsynced.count(), most as usize, &mut self.rng);
            self.summary.complete += u64::from(complete);
            for part in self.summary.parts.iter_mut().filter(|part| part.steps.contains(&(number as usize))) {
                part.states += chosen.len() as u64;
            }

            for subset in chosen {
                let disk = image.after_power_loss(&unsynced, |number| subset.has(number));
                self.summary.first += 1;
                self.crash_twice(&disk, promise, self.states * 3 / 8 * (number + 1) / steps)
                    .map_err(|what| format!("step {number}, {unsynced:?}, of which survives {subset:?}: {what}"))?;
            }
        }
        Ok(())
    }

    /// Starts the machine. As long as there were fewer than `second_most` second crashes, half of the starts are also
    /// crashed at every step of the recovery.
    fn crash_twice(&mut self, disk: &SimDisk, promise: &ExpectedState, second_most: u64) -> Result<(), String> {
        if self.summary.in_recovery + self.summary.same_block >= second_most || self.rng.bool() {
            return self.restarter.restart_and_check(disk.clone(), promise, None).map(drop);
        }
        let (in_recovery, same_block) = self.crash_at_each_recovery_step(disk, promise)?;
        self.summary.in_recovery += in_recovery;
        self.summary.same_block += same_block;
        Ok(())
    }

    /// Starts the machine as it is after a kill, as long as fewer than `most` states were visited after kills.
    fn kill_first(&mut self, image: &Image, promise: &ExpectedState, most: u64) -> Result<(), String> {
        if self.summary.after_kill < most {
            let (in_recovery, same_block) = self.crash_at_each_recovery_step(&image.disk(), promise)?;
            self.summary.after_kill += 1 + in_recovery + same_block;
        }
        Ok(())
    }

    /// In half of the cases, replaces the key index by an older state of it, since the index is never made durable.
    fn with_stale_tree(&mut self, recording: &Recording, number: usize, promise: &ExpectedState) -> ExpectedState {
        let back = if self.rng.bool() { 0 } else { self.rng.usize(..=TREE_MOMENTS_BACK) };
        let (_, older) = &recording.moments[number.saturating_sub(back)];
        ExpectedState { tree: older.tree.clone(), ..promise.clone() }
    }

    /// Starts the machine, and crashes it at every step of its recovery and of the next batch. Returns how many states
    /// of each kind were visited.
    fn crash_at_each_recovery_step(&mut self, disk: &SimDisk, promise: &ExpectedState) -> Result<(u64, u64), String> {
        let mut tape = Tape::new(self.restarter.node, disk);
        let told = self.restarter.restart_and_check(disk.clone(), promise, Some(&mut tape))?;
        let recovered = disk.images_taken();
        let bytes = self.rng.usize(..SAME_BLOCK_BYTES);
        self.restarter.write_another(&told, bytes, &mut tape)?;
        let shards: Vec<_> = told.shards.keys().copied().collect();
        let moments = tape.end(promise.clone(), &shards)?;
        let mut in_recovery = 0;
        let mut same_block = 0;
        for (number, (image, promise)) in moments.iter().enumerate() {
            let is_recovery = number < recovered;
            let most = if is_recovery { RECOVERY_SUBSETS } else { SAME_BLOCK_SUBSETS };
            let visited = self.crash_again(image, promise, most);
            let what = if is_recovery { "of the recovery" } else { "to the end of the next batch" };
            let visited = visited.map_err(|why| format!("and again at step {number} {what}, {why}"))?;
            *(if is_recovery { &mut in_recovery } else { &mut same_block }) += visited;
        }
        Ok((in_recovery, same_block))
    }

    fn crash_again(&mut self, image: &Image, promise: &ExpectedState, most: usize) -> Result<u64, String> {
        let unsynced = image.unsynced();
        let (chosen, _) = subsets(unsynced.count(), most, &mut self.rng);
        for subset in &chosen {
            let disk = image.after_power_loss(&unsynced, |number| subset.has(number));
            self.restarter
                .restart_and_check(disk, promise, None)
                .map_err(|what| format!("{unsynced:?}, of which survives {subset:?}: {what}"))?;
        }
        Ok(chosen.len() as u64)
    }
}
