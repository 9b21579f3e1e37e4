//! Runs with backups; see [`crate::simulator::world::backups`]. Ordinary seeds have them only beside
//! [snapshots](super::snapshots).

use kv_core::level::Level;

use crate::simulator::plan::Plan;

/// The operator's backups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    /// The number of operators, each of whom takes one backup after the other.
    pub operators: usize,
    /// The longest pause between two of them, in microseconds.
    pub pause_micros_max: u64,
    /// The longest delay of a step of the cut, in microseconds. One step in fifty takes ten times as long. In the quiet phase each takes this long.
    pub delay_micros_max: u64,
    /// Percentage of the cuts in which one shard gets its steps far later than the others instead.
    pub lopsided_percent: u32,
}

impl Plan {
    /// Adds backups. A third of the runs stays at level 4, where the operator's own steps hold the writes.
    pub fn aim_at_backups(&mut self) {
        self.add_backups();
        if self.stream("level of backups").u32(..3) == 0 {
            self.members.level = Level::FOURTH.0;
        }
    }

    /// Three runs in four become short ones with many transactions over shards, moves and splits. The
    /// others keep all that they have drawn, such as joins, older builds and altered states.
    pub(super) fn add_backups(&mut self) {
        self.disable_cuts();
        let mut rng = self.stream("aimed at backups");
        if rng.u32(..4) > 0 {
            self.aim_at_transactions();
            self.data.watches = 0;
            self.members.moves = [0.0, 12.0][rng.usize(..2)];
        } else {
            self.faults_micros = self.faults_micros.min(40_000_000);
        }
        self.backups = Backups {
            operators: [1, 1, 1, 2][rng.usize(..4)],
            pause_micros_max: [200_000, 2_000_000][rng.usize(..2)],
            delay_micros_max: [1_000, 30_000, 100_000, 1_000, 30_000, 100_000, 300_000][rng.usize(..7)],
            lopsided_percent: [0, 50, 90][rng.usize(..3)],
        };
    }
}
