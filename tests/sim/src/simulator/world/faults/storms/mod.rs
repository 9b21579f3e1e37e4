//! Storms: harder conditions than the faults of [`super::injector`]. There are partitions of many shapes, links that
//! flap, clog, or lose or duplicate half of their messages, clocks that run at half or twice their rate or jump by
//! years, and threads that stand still in the middle of their work.
//!
//! Half of all seeds have no storms. Each of the others leaves out most kinds, and draws how often the rest comes and
//! how long it lasts (swarm testing). All random choices here come from streams of their own, so that a seed without
//! storms gives the same run as before storms existed.
//!
//! The limits of each kind are described where it is made: [`links`], [`crate::simulator::world::cluster::clock`], [`stalls`].

pub mod links;
pub(crate) mod stalls;

use fastrand::Rng;

use self::links::Cut;
use crate::simulator::{
    plan::{
        Plan,
        storms::{ALL, Storm},
    },
    world::{World, chance},
};

/// The next event of a storm.
#[derive(Clone, Debug)]
pub enum Next {
    /// A storm begins.
    Begin(Storm),
    /// These links carry messages again.
    Mend(Vec<Cut>),
    /// Links that flap are cut or mended.
    Flap {
        /// The links.
        cuts: Vec<Cut>,
        /// Whether they are cut now.
        are_cut: bool,
        /// How long each state lasts, in microseconds.
        period: u64,
        /// The time at which the flapping ends.
        until: u64,
    },
    /// Messages are no longer disturbed in this way.
    Clear(Storm),
    /// A leader is asked to transfer its leadership.
    Transfer {
        /// The time between two such requests, in microseconds.
        period: u64,
        /// The time at which the requests end.
        until: u64,
    },
    /// The node gets all of its processor again.
    Feed(usize),
}

/// Draws the storms.
#[derive(Debug)]
pub struct StormMaker {
    pub(crate) rng: Rng,
    kinds: Vec<(Storm, f64)>,
    lasts_micros: u64,
}

impl StormMaker {
    /// The storms of a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let kinds = ALL.into_iter().zip(plan.storms.often).map(|((storm, ..), often)| (storm, often));
        Self {
            rng: plan.stream("storms"),
            kinds: kinds.filter(|(_, often)| *often > 0.0).collect(),
            lasts_micros: plan.storms.lasts_micros,
        }
    }

    /// Draws the next storm and the time until then, in microseconds; `None` if the plan has no storms.
    fn draw(&mut self) -> Option<(u64, Storm)> {
        chance::next_of(&mut self.rng, &self.kinds)
    }

    /// Draws how long a storm lasts, in microseconds, from an exponential distribution.
    pub(crate) fn lasts(&mut self) -> u64 {
        chance::lasting(&mut self.rng, self.lasts_micros)
    }
}

impl World {
    /// Schedules the next storm, if the plan has any.
    pub(crate) fn schedule_storm(&mut self) {
        if let Some((after, storm)) = self.storms.draw() {
            self.schedule_next(after, Next::Begin(storm));
        }
    }

    /// Handles the next event of a storm; the quiet phase ends all storms.
    pub(crate) fn next_of_storm(&mut self, next: Next) {
        if self.quiet {
            return;
        }
        match next {
            Next::Begin(storm) => {
                self.begin_storm(storm);
                self.schedule_storm();
            }
            Next::Mend(cuts) => self.network.mend_all(&cuts),
            Next::Flap { cuts, are_cut, period, until } => self.flap(cuts, are_cut, period, until),
            Next::Clear(storm) => self.network.weather.clear(storm),
            Next::Transfer { period, until } => self.transfer_again(period, until),
            Next::Feed(node) => self.machines[node].starved = None,
        }
    }

    fn begin_storm(&mut self, storm: Storm) {
        let node = self.storms.rng.usize(..self.machines.len());
        self.counts.storms[storm as usize] += 1;
        self.trace.tell(self.now, || format!("STORM {storm:?} (node {})", node + 1));
        match storm {
            Storm::Split | Storm::Isolate | Storm::IsolateLeader | Storm::Bridge | Storm::Ring | Storm::Flap => {
                self.cut_shape(storm, node);
            }
            Storm::Loss | Storm::Duplicates | Storm::Reorder | Storm::Minutes | Storm::Corrupt => {
                self.network.weather.disturb(storm, &mut self.storms.rng);
                let lasts = self.storms.lasts();
                self.schedule_next(lasts, Next::Clear(storm));
            }
            Storm::Clog => self.clog(node),
            Storm::Transfers => {
                let until = self.now + self.storms.lasts();
                let period = self.storms.rng.u64(20_000..500_000);
                self.transfer_again(period, until);
            }
            Storm::Starve | Storm::PauseInTurn | Storm::PauseAfterSync => self.stall(storm, node),
            Storm::ClockRate | Storm::ClockForward | Storm::ClockBack => self.disturb_clock(storm, node),
        }
    }
}
