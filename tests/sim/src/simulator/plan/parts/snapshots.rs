//! Plan parameters for snapshot reads, generated from a separate random stream. See
//! [`crate::simulator::world::snapshots`].

use fastrand::Rng;

use crate::simulator::plan::{Backups, Plan};

/// The workload of the simulated clients that open and read snapshots.
#[derive(Clone, Copy, Debug)]
pub struct Snapshots {
    /// Number of snapshot readers, each of which opens snapshots sequentially.
    pub readers: usize,
    /// Number of distinct users that the snapshot readers act as.
    pub users: u64,
    /// Maximum pause between two snapshots of the same reader, in microseconds.
    pub pause_micros_max: u64,
    /// Maximum time that a reader keeps a snapshot open, in microseconds. For three in four snapshots, the maximum is
    /// only a twentieth of this value.
    pub keep_micros_max: u64,
    /// Percentage of snapshots that their reader never closes.
    pub abandoned_percent: u32,
    /// Probability, in parts per million, that a snapshot protocol message triggers a fault on its sender or receiver.
    /// These are the messages with which nodes agree on a consistent snapshot across shards.
    pub fault_ppm: u32,
    /// Maximum number of obsolete checkpoint files that a node may keep open for the snapshots that clients are
    /// reading.
    pub replaced_files_max: u64,
}

impl Default for Snapshots {
    /// Returns a workload with no snapshot readers.
    fn default() -> Self {
        Self {
            readers: 0,
            users: 1,
            pause_micros_max: 1_000_000,
            keep_micros_max: 10_000_000,
            abandoned_percent: 0,
            fault_ppm: 0,
            replaced_files_max: u64::MAX,
        }
    }
}

impl Plan {
    /// Enables snapshot readers for half of the seeds that have a data workload, and for a sixth of the others.
    pub(crate) fn draw_snapshots(&mut self) {
        let mut rng = self.stream("snapshots");
        let one_in = if self.data.operations_per_second > 0 { 2 } else { 6 };
        if rng.u32(..one_in) == 0 {
            self.add_readers(&mut rng);
        }
    }

    /// Adds snapshot readers to the plan. In a quarter of the runs, also adds an operator who takes backups.
    fn add_readers(&mut self, rng: &mut Rng) {
        self.snapshots = Snapshots {
            readers: rng.usize(1..=4),
            users: rng.u64(1..=3),
            pause_micros_max: [200_000, 3_000_000][rng.usize(..2)],
            keep_micros_max: [2_000_000, 20_000_000, 80_000_000][rng.usize(..3)],
            abandoned_percent: [0, 0, 0, 0, 10, 90][rng.usize(..6)],
            fault_ppm: if self.faults.any_enabled() { [0, 2_000, 10_000][rng.usize(..3)] } else { 0 },
            replaced_files_max: [u64::MAX, u64::MAX, 4][rng.usize(..3)],
        };
        if rng.u32(..4) == 0 {
            self.backups =
                Backups { operators: 1, pause_micros_max: 15_000_000, delay_micros_max: 30_000, lopsided_percent: 20 };
        }
    }

    /// Disables snapshots and backups, for runs that focus on something else.
    pub(crate) fn disable_cuts(&mut self) {
        self.snapshots = Snapshots::default();
        self.backups = Backups::default();
    }

    /// Turns the plan into a short run with many snapshots. Half of these runs consist mostly of cross-shard
    /// transactions, and the others keep their generated parameters.
    pub fn focus_on_snapshots(&mut self) {
        let mut rng = self.stream("aimed at snapshots");
        if rng.bool() {
            self.focus_on_transactions();
            self.data.watches = 0;
        }
        self.faults_micros = self.faults_micros.min(30_000_000);

        self.add_readers(&mut rng);
        self.snapshots.readers += 2;
        self.snapshots.pause_micros_max = 200_000;
        self.snapshots.keep_micros_max /= 4;

        // A lost cut step costs a second, and a slow Hold step causes a long cooldown. With fewer of those, cuts
        // overlap far more locks and splits.
        if rng.bool() {
            self.links.jitter_micros = self.links.jitter_micros.min(1_000);
            self.links.drop_ppm /= 20;
            self.links.late_ppm /= 10;
            self.faults.lasts_micros = 300_000;
            self.faults_micros /= 2;
            self.snapshots.keep_micros_max /= 10;
        }

        // Pins retain the most data when compactions are frequent, and must release it when memory budgets are small or
        // disks are full.
        if rng.u32(..3) == 0 {
            self.merge_deltas = 2;
            self.settings.checkpoint_ticks = 20;
            self.settings.tables_bytes_max = [16 << 10, 64 << 10][rng.usize(..2)];
            self.faults.disk_full = 6.0;
        }
    }
}
