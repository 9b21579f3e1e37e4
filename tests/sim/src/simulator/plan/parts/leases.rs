//! Plan parameters for runs with read leases. Clocks stay within the drift bound that leases require, and all other
//! faults are unchanged.

use crate::simulator::plan::{
    BootstrapPlan, Data, Faults, Members, Plan,
    bursts::{Burst, Bursts},
};

/// Percentage of seeds that enable read leases.
const SHARE_PERCENT: u32 = 15;

/// Maximum clock drift in runs with read leases, in parts per million. If two clocks drift this much in opposite
/// directions, one runs almost 1.5 times as fast as the other.
const DRIFT_PPM_MAX: u64 = 199_000;

impl Plan {
    /// Enables read leases for some seeds, and disables the clock faults that leases can't tolerate.
    pub(crate) fn draw_leases(&mut self) {
        if self.stream("leases").u32(..100) < SHARE_PERCENT {
            self.settings.read_lease = true;
            self.bursts.per_minute[Burst::ClockRate as usize] = 0.0;
            self.bursts.per_minute[Burst::ClockForward as usize] = 0.0;
        }
    }

    /// Turns the plan into a short run that focuses on read leases. Leaders are deposed repeatedly, and clocks drift by
    /// up to the maximum that leases allow.
    pub fn focus_on_leases(&mut self) {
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
