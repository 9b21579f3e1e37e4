//! Storms: harder conditions than the faults of [`super::injector`]. There are partitions of many shapes, links that
//! flap, clog, or lose or duplicate half of their messages, clocks that run at half or twice their rate or jump by
//! years, and threads that stand still in the middle of their work.
//!
//! Half of all seeds have no storms. Each of the others leaves out most kinds, and draws how often the rest comes and
//! how long it lasts (swarm testing). All random choices here come from streams of their own, so that a seed without
//! storms gives the same run as before storms existed.
//!
//! The limits of each kind are described where it is made: [`links`], [`crate::simulator::cluster::clock`], [`stalls`].

pub mod links;
pub(in crate::simulator) mod stalls;

use fastrand::Rng;

use self::links::Cut;
use crate::simulator::{chance, plan::Plan, world::World};

/// The kinds of storm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Storm {
    /// A random number of nodes is cut off from the rest.
    Split,
    /// One node is cut off.
    Isolate,
    /// The leader of a shard is cut off.
    IsolateLeader,
    /// The network splits into two halves that share one node.
    Bridge,
    /// Each node reaches only its neighbours on a ring.
    Ring,
    /// Links are cut and mended again and again.
    Flap,
    /// Up to half of all messages are lost.
    Loss,
    /// Up to half of all messages are delivered twice.
    Duplicates,
    /// Messages overtake each other.
    Reorder,
    /// A few messages are held for minutes.
    Minutes,
    /// Links carry nothing for a while, then everything.
    Clog,
    /// Frames are damaged: their connection is closed, and what they held is lost.
    Corrupt,
    /// Leaders are asked again and again to transfer their leadership.
    Transfers,
    /// A node gets a twentieth of its processor.
    Starve,
    /// A node stands still between a turn and its outputs.
    PauseInTurn,
    /// A node stands still after its log was synced and before it hears of the sync.
    PauseAfterSync,
    /// A clock changes its rate.
    ClockRate,
    /// A clock jumps forward.
    ClockForward,
    /// A clock jumps back.
    ClockBack,
}

/// The number of kinds.
pub const KINDS: usize = 19;

/// All kinds, each with its name and its approximate number in a simulated minute, in seeds that have it.
const ALL: [(Storm, &str, f64); KINDS] = [
    (Storm::Split, "split", 5.0),
    (Storm::Isolate, "isolate", 5.0),
    (Storm::IsolateLeader, "isolate-leader", 6.0),
    (Storm::Bridge, "bridge", 4.0),
    (Storm::Ring, "ring", 4.0),
    (Storm::Flap, "flap", 4.0),
    (Storm::Loss, "loss", 3.0),
    (Storm::Duplicates, "duplicates", 3.0),
    (Storm::Reorder, "reorder", 3.0),
    (Storm::Minutes, "minutes", 2.0),
    (Storm::Clog, "clog", 5.0),
    (Storm::Corrupt, "corrupt", 3.0),
    (Storm::Transfers, "transfers", 3.0),
    (Storm::Starve, "starve", 3.0),
    (Storm::PauseInTurn, "pause-in-turn", 8.0),
    (Storm::PauseAfterSync, "pause-after-sync", 8.0),
    (Storm::ClockRate, "clock-rate", 8.0),
    (Storm::ClockForward, "clock-forward", 4.0),
    (Storm::ClockBack, "clock-back", 4.0),
];

/// The names of all kinds.
pub fn names() -> impl Iterator<Item = &'static str> {
    ALL.into_iter().map(|(_, name, _)| name)
}

/// The storms of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Storms {
    /// The average number of storms of each kind in a simulated minute.
    pub often: [f64; KINDS],
    /// The average length of a storm, in microseconds.
    pub lasts_micros: u64,
}

impl Storms {
    /// Draws the storms of a seed.
    #[must_use]
    pub fn draw(mut rng: Rng, nodes: u64) -> Self {
        if rng.bool() {
            return Self::default();
        }
        let often = ALL.map(|(storm, _, often)| {
            let chosen = rng.u32(..4) == 0;
            let often = often * (0.3 + 1.4 * rng.f64());
            if chosen && (nodes > 1 || !storm.is_of_links()) { often } else { 0.0 }
        });
        Self { often, lasts_micros: [300_000, 2_000_000, 8_000_000][rng.usize(..3)] }
    }

    /// The name of each kind, with its average number in a simulated minute.
    pub fn kinds(&self) -> impl Iterator<Item = (&'static str, f64)> {
        ALL.into_iter().zip(self.often).map(|((_, name, _), often)| (name, often))
    }

    /// Whether clocks may run at half their rate.
    #[must_use]
    pub fn change_rates(&self) -> bool {
        self.often[Storm::ClockRate as usize] > 0.0
    }
}

impl Storm {
    /// Whether this kind has no effect on a cluster of one node.
    fn is_of_links(self) -> bool {
        matches!(
            self,
            Self::Split
                | Self::Isolate
                | Self::IsolateLeader
                | Self::Bridge
                | Self::Ring
                | Self::Flap
                | Self::Transfers
        )
    }
}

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
            Next::Clear(storm) => self.network.clear(storm),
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
                self.network.disturb(storm, &mut self.storms.rng);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulator::plan::Options;

    #[test]
    fn kinds_are_listed_in_their_order_and_every_one_is_drawn_by_some_seed() {
        for (place, (storm, ..)) in ALL.iter().enumerate() {
            assert_eq!(*storm as usize, place);
        }
        let plans = || (1..400).map(|seed| Plan::draw(seed, Options::default()).storms);
        for (storm, ..) in ALL {
            assert!(plans().any(|storms| storms.often[storm as usize] > 0.0), "{storm:?}");
        }
        let calm = plans().filter(|storms| storms.often.iter().all(|often| *often == 0.0)).count();
        assert!((150..300).contains(&calm), "{calm} of 399 seeds have none");
        let light = Plan::draw(1, Options { light: true, ..Options::default() });
        assert!(light.storms.often.iter().all(|often| *often == 0.0));
    }
}
