//! Crash-point testing. One machine in a recorded run loses power before each change to its disk, and is restarted from
//! every legal disk state that the crash can leave.
//!
//! Running a whole cluster for each of a million states would take days. Each [`Kind`] of run is therefore recorded
//! once, as images of one machine's disk together with the durability promises that the machine had made by then
//! ([`tape`](crate::simulator::world::cluster::tape)). For each image, the machine's process is started alone, running
//! production code with unresponsive peers, and checked against those promises ([`restart`]). The promises cover
//! everything that the node reported as synced, voted for or acknowledged, because nothing leaves a node before its WAL
//! batch is synced.
//!
//! Some of these restarts are themselves recorded, and crashed again at every step of recovery and while writing a
//! batch over a torn one. In other cases, the process is first only killed. Its unsynced writes are then still in the
//! page cache, where the next start finds them and writes more before the power fails. The key index is not covered by
//! the promises, so it may be rolled back to any earlier state. For a sample of the steps, the whole cluster keeps
//! running ([`cluster`]), and must recover as it would from any other fault.
//!
//! *Not covered*: the cases that [`recording`] lists as missing from the recorded run, and the states that
//! [`mod@subsets`] doesn't select; simultaneous crashes of two machines, corruption combined with a crash, and more
//! than two crashes with no progress in between. The simulator's random runs cover the last three.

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

/// Configures a crash-point test: which run to record, and how many crash states to check.
#[derive(Clone, Copy, Debug)]
pub struct CrashTestConfig {
    /// The kind of run to record and crash.
    pub kind: Kind,
    /// The random seed for the recorded run.
    pub seed: u64,
    /// Approximate number of post-crash disk states to check.
    pub states: u64,
    /// Number of additional runs in which one machine crashes and then rejoins the running cluster. In all other runs,
    /// the crashed machine is restarted without its peers.
    pub clusters: u64,
}

/// The results of a crash-point test.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Statistics on what happened in the recorded run.
    pub stats: RecordingStats,
    /// The phases of the recorded run, such as a join or a split, each with the number of post-crash disk states
    /// checked in it.
    pub parts: Vec<Part>,
    /// Number of disk states checked after a single crash.
    pub first: u64,
    /// Number of disk operations at which the crash test was exhaustive, meaning that it checked every disk state that
    /// a crash at that point could leave.
    pub complete: u64,
    /// Number of disk states checked after a second crash during recovery from the first.
    pub in_recovery: u64,
    /// Number of disk states checked after two crashes that hit the same place in the WAL. The first crash tore a
    /// write, and the second interrupted the write that replaced it.
    pub same_block: u64,
    /// Number of disk states checked after the process was killed without a power loss. Includes the states left by a
    /// further crash during or after the restart.
    pub after_kill: u64,
    /// Number of recovered replica states whose digest was compared with the recorded run.
    pub compared: u64,
    /// Number of recovered replica states that couldn't be checked, because the original run recorded no state digest
    /// at their log index.
    pub not_seen: u64,
    /// Number of runs that crashed one machine, kept the whole cluster running, and passed all checks.
    pub clusters: u64,
    /// A description of the first failure and the step at which it occurred, if any.
    pub failure: Option<String>,
}

impl Summary {
    /// Returns the total number of disk states from which the machine was restarted.
    #[must_use]
    pub fn states(&self) -> u64 {
        self.first + self.in_recovery + self.same_block + self.after_kill
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stats = &self.stats;
        writeln!(
            f,
            "{} steps of a disk; {} checkpoints, {} merges, {} snapshots installed, {} states fetched, {} segments recycled",
            stats.steps, stats.checkpoints, stats.major_compactions, stats.installs, stats.states_lost, stats.recycled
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

/// Runs a crash-point test: records a run, then crashes the recorded machine at every disk step and checks its
/// recovery.
#[must_use]
pub fn run(config: CrashTestConfig) -> Summary {
    let mut summary = Summary::default();
    match Recording::record(config.kind, config.seed) {
        Err(what) => summary.failure = Some(format!("the story does not hold: {what}")),
        Ok(recording) => {
            summary.stats = recording.stats;
            summary.parts.clone_from(&recording.parts);
            let mut crasher = Crasher {
                restarter: Restarter::new(&recording),
                rng: Rng::with_seed(config.seed),
                states: config.states,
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
                    cluster::continue_after_crashes(&recording, config.clusters, &mut summary.clusters).err();
            }
        }
    }
    summary
}

/// Maximum number of disk states to check for each disk step during recovery.
const RECOVERY_SUBSETS: usize = 3;
/// Maximum number of disk operations by which the key index may lag behind the rest of the disk after a simulated
/// crash.
const TREE_MOMENTS_BACK: usize = 300;
/// Maximum number of disk states to check for each disk step while a torn WAL block is overwritten.
const SAME_BLOCK_SUBSETS: usize = 32;
/// Maximum payload size in bytes of the WAL batch that the test writes over a torn write after a crash. It is large
/// enough to span several sectors.
const SAME_BLOCK_BYTES: usize = 1_600;

struct Crasher<'a> {
    restarter: Restarter<'a>,
    rng: Rng,
    states: u64,
    summary: &'a mut Summary,
}

impl Crasher<'_> {
    /// Simulates a crash at every disk operation of the recording, and checks recovery from the resulting disk states.
    ///
    /// The number of states to check is a fixed budget. Half of it goes to single power failures, an eighth to process
    /// kills, and the rest to second crashes. The share for single power failures is spread evenly over the operations,
    /// and whatever one operation doesn't use carries over to later ones. If that share is smaller than the number of
    /// operations, they are sampled at random.
    fn crash_everywhere(&mut self, recording: &Recording) -> Result<(), String> {
        let steps = recording.moments.len() as u64;
        for (number, (image, expected)) in (0..).zip(&recording.moments) {
            let expected = &self.with_stale_tree(recording, number as usize, expected);
            self.kill_first(image, expected, self.states / 8 * (number + 1) / steps)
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
                self.crash_twice(&disk, expected, self.states * 3 / 8 * (number + 1) / steps)
                    .map_err(|what| format!("step {number}, {unsynced:?}, of which survives {subset:?}: {what}"))?;
            }
        }
        Ok(())
    }

    /// Restarts the machine from `disk` and checks its recovery. In half of the calls, also simulates a second crash at
    /// every disk operation of that recovery.
    ///
    /// `second_most` is the budget for second crashes: they are skipped once that many of their disk states have been
    /// checked.
    fn crash_twice(&mut self, disk: &SimDisk, expected: &ExpectedState, second_most: u64) -> Result<(), String> {
        if self.summary.in_recovery + self.summary.same_block >= second_most || self.rng.bool() {
            return self.restarter.restart_and_check(disk.clone(), expected, None).map(drop);
        }
        let (in_recovery, same_block) = self.crash_at_each_recovery_step(disk, expected)?;
        self.summary.in_recovery += in_recovery;
        self.summary.same_block += same_block;
        Ok(())
    }

    /// Restarts the machine as if its process had been killed, then crashes it at every disk operation of its recovery.
    ///
    /// `most` is the budget for such kills: this does nothing once that many of their disk states have been checked.
    fn kill_first(&mut self, image: &Image, expected: &ExpectedState, most: u64) -> Result<(), String> {
        if self.summary.after_kill < most {
            let (in_recovery, same_block) = self.crash_at_each_recovery_step(&image.disk(), expected)?;
            self.summary.after_kill += 1 + in_recovery + same_block;
        }
        Ok(())
    }

    /// Returns a copy of `expected` in which, half of the time, the key index is rolled back to an older state. A real
    /// crash can do the same, because the index is never synced.
    fn with_stale_tree(&mut self, recording: &Recording, number: usize, expected: &ExpectedState) -> ExpectedState {
        let back = if self.rng.bool() { 0 } else { self.rng.usize(..=TREE_MOMENTS_BACK) };
        let (_, older) = &recording.moments[number.saturating_sub(back)];
        ExpectedState { tree: older.tree.clone(), ..expected.clone() }
    }

    /// Restarts the machine and has it write one WAL batch, simulating a crash at every disk operation along the way.
    /// Returns the number of disk states checked during the recovery, and the number checked during the write.
    fn crash_at_each_recovery_step(&mut self, disk: &SimDisk, expected: &ExpectedState) -> Result<(u64, u64), String> {
        let mut tape = Tape::new(self.restarter.node, disk);
        let recovered_log = self.restarter.restart_and_check(disk.clone(), expected, Some(&mut tape))?;
        let recovered = disk.images_taken();
        let bytes = self.rng.usize(..SAME_BLOCK_BYTES);
        self.restarter.write_another(&recovered_log, bytes, &mut tape)?;
        let shards: Vec<_> = recovered_log.shards.keys().copied().collect();
        let moments = tape.end(expected.clone(), &shards)?;
        let mut in_recovery = 0;
        let mut same_block = 0;
        for (number, (image, expected)) in moments.iter().enumerate() {
            let is_recovery = number < recovered;
            let most = if is_recovery { RECOVERY_SUBSETS } else { SAME_BLOCK_SUBSETS };
            let visited = self.crash_again(image, expected, most);
            let what = if is_recovery { "of the recovery" } else { "to the end of the next batch" };
            let visited = visited.map_err(|why| format!("and again at step {number} {what}, {why}"))?;
            *(if is_recovery { &mut in_recovery } else { &mut same_block }) += visited;
        }
        Ok((in_recovery, same_block))
    }

    fn crash_again(&mut self, image: &Image, expected: &ExpectedState, most: usize) -> Result<u64, String> {
        let unsynced = image.unsynced();
        let (chosen, _) = subsets(unsynced.count(), most, &mut self.rng);
        for subset in &chosen {
            let disk = image.after_power_loss(&unsynced, |number| subset.has(number));
            self.restarter
                .restart_and_check(disk, expected, None)
                .map_err(|what| format!("{unsynced:?}, of which survives {subset:?}: {what}"))?;
        }
        Ok(chosen.len() as u64)
    }
}
