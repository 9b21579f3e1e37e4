//! Runs with snapshots, drawn from a random stream of their own; see [`crate::simulator::world::snapshots`].

use fastrand::Rng;

use crate::simulator::plan::{Backups, Plan};

/// The readers of snapshots.
#[derive(Clone, Copy, Debug)]
pub struct Snapshots {
    /// The number of readers, each of whom opens one snapshot after the other.
    pub readers: usize,
    /// The number of users that they belong to.
    pub users: u64,
    /// The longest pause between two snapshots of a reader, in microseconds.
    pub pause_micros_max: u64,
    /// The longest time for which a reader keeps a snapshot, in microseconds. It keeps most for a twentieth of that.
    pub keep_micros_max: u64,
    /// Percentage of the snapshots that their readers don't close.
    pub abandoned_percent: u32,
    /// The steps of cuts at which a fault strikes the sender or the receiver, in millionths.
    pub fault_ppm: u32,
    /// The most replaced files that the pins of a node may keep open.
    pub replaced_files_max: u64,
}

impl Default for Snapshots {
    /// Nobody opens any.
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
    /// Half of the seeds with data clients have snapshots, and a sixth of the others.
    pub(crate) fn draw_snapshots(&mut self) {
        let mut rng = self.stream("snapshots");
        let one_in = if self.data.operations_per_second > 0 { 2 } else { 6 };
        if rng.u32(..one_in) == 0 {
            self.add_readers(&mut rng);
        }
    }

    /// Adds readers, and in a quarter of the runs an operator who takes backups.
    fn add_readers(&mut self, rng: &mut Rng) {
        self.snapshots = Snapshots {
            readers: rng.usize(1..=4),
            users: rng.u64(1..=3),
            pause_micros_max: [200_000, 3_000_000][rng.usize(..2)],
            keep_micros_max: [2_000_000, 20_000_000, 80_000_000][rng.usize(..3)],
            abandoned_percent: [0, 0, 0, 0, 10, 90][rng.usize(..6)],
            fault_ppm: if self.faults.happen() { [0, 2_000, 10_000][rng.usize(..3)] } else { 0 },
            replaced_files_max: [u64::MAX, u64::MAX, 4][rng.usize(..3)],
        };
        if rng.u32(..4) == 0 {
            self.backups =
                Backups { operators: 1, pause_micros_max: 15_000_000, delay_micros_max: 30_000, lopsided_percent: 20 };
        }
    }

    /// Removes the readers and the operator, from a run that aims at something else.
    pub(crate) fn disable_cuts(&mut self) {
        self.snapshots = Snapshots::default();
        self.backups = Backups::default();
    }

    /// Turns the plan into a short run with many snapshots. Half of such runs consist mostly of transactions over shards.
    /// The others keep all that they have drawn.
    pub fn aim_at_snapshots(&mut self) {
        let mut rng = self.stream("aimed at snapshots");
        if rng.bool() {
            self.aim_at_transactions();
            self.data.watches = 0;
        }
        self.faults_micros = self.faults_micros.min(30_000_000);

        self.add_readers(&mut rng);
        self.snapshots.readers += 2;
        self.snapshots.pause_micros_max = 200_000;
        self.snapshots.keep_micros_max /= 4;

        // A lost step costs a second, and a slow hold a long rest. Cuts meet far more locks and splits without these.
        if rng.bool() {
            self.links.jitter_micros = self.links.jitter_micros.min(1_000);
            self.links.drop_ppm /= 20;
            self.links.late_ppm /= 10;
            self.faults.lasts_micros = 300_000;
            self.faults_micros /= 2;
            self.snapshots.keep_micros_max /= 10;
        }

        // Pins keep the most beside frequent merges, and must give it up beside small budgets and full disks.
        if rng.u32(..3) == 0 {
            self.merge_deltas = 2;
            self.settings.checkpoint_ticks = 20;
            self.settings.tables_bytes_max = [16 << 10, 64 << 10][rng.usize(..2)];
            self.faults.disk_full = 6.0;
        }
    }
}
