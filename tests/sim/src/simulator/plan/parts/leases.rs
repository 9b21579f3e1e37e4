//! Runs with read leases. Their clocks stay within the bound that leases need, and all other faults are as ever.

use crate::simulator::plan::{
    BootstrapPlan, Data, Faults, Members, Plan,
    bursts::{Burst, Bursts},
};

/// Percentage of seeds that have leases.
const SHARE_PERCENT: u32 = 15;

/// With this drift in both directions one clock runs almost 1.5 times as fast as another.
const DRIFT_PPM_MAX: u64 = 199_000;

impl Plan {
    /// Switches leases on for some seeds.
    pub(crate) fn draw_leases(&mut self) {
        if self.stream("leases").u32(..100) < SHARE_PERCENT {
            self.settings.read_lease = true;
            self.bursts.per_minute[Burst::ClockRate as usize] = 0.0;
            self.bursts.per_minute[Burst::ClockForward as usize] = 0.0;
        }
    }

    /// Turns the plan into a short run in which leaders with leases are deposed again and again, and clocks drift as much as
    /// they may.
    pub fn aim_at_leases(&mut self) {
        let mut rng = self.stream("aimed at leases");
        self.disable_cuts();
        self.nodes = [3, 3, 5][rng.usize(..3)];
        self.replication = [3, self.nodes][rng.usize(..2)];
        self.shards = 1;
        self.faults_micros = 30_000_000;
        self.settings.read_lease = true;
        self.drift_ppm_max = DRIFT_PPM_MAX;
        self.unaware.often = 40.0;
        self.workload.operations_per_second = 5;
        self.links.jitter_micros = self.links.jitter_micros.min(1_000);
        self.members = Members { moves: self.members.moves.min(6.0), ..Members::default() };
        self.founding = BootstrapPlan::default();
        self.data = Data::default();
        self.bursts = Bursts::default();
        self.operated = Default::default();
        self.divergences = Default::default();
        let Faults { kill, pause, zombie, .. } = self.faults;
        self.faults = Faults { kill, pause, zombie, transfer: 6.0, lasts_micros: 300_000, ..Faults::default() };
    }
}
