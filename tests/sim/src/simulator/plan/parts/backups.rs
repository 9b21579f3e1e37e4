//! Plan parameters for backups; see [`crate::simulator::world::backups`]. Ordinary seeds only take backups if they also
//! use [snapshots](super::snapshots).

use crate::simulator::plan::Plan;

/// Parameters for the backups that simulated operators take during a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    /// Number of simulated operators, each of which takes backups sequentially.
    pub operators: usize,
    /// Maximum pause between two backups by the same operator, in microseconds.
    pub pause_micros_max: u64,
    /// Maximum network delay for the requests that coordinate a backup across shards, in microseconds. For one request
    /// in fifty, the maximum is ten times higher. Once fault injection stops, every such request is delayed by exactly
    /// this amount.
    pub delay_micros_max: u64,
    /// Percentage of backups whose requests reach one shard much later than all other shards. These backups don't get
    /// the usual random delays.
    pub lopsided_percent: u32,
}

impl Plan {
    /// Adds simulated operators who take backups. In three quarters of the runs, also makes the run short, with many
    /// cross-shard transactions, replica moves and splits. The remaining runs keep their generated parameters, such as
    /// node joins, older builds and state corruption.
    pub fn focus_on_backups(&mut self) {
        self.disable_cuts();
        let mut rng = self.stream("aimed at backups");
        if rng.u32(..4) > 0 {
            self.focus_on_transactions();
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
