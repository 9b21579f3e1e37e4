//! Bursts of faults: harder conditions than the faults of [`super::injector`]. There are partitions of many shapes, links that
//! flap, clog, or lose or duplicate half of their messages, clocks that run at half or twice their rate or jump by
//! years, and threads that stand still in the middle of their work.
//!
//! Half of all seeds have no bursts. Each of the others leaves out most kinds, and draws how often the rest comes and
//! how long it lasts (swarm testing). All random choices here come from streams of their own, so that they
//! leave the other choices of a seed as they are.
//!
//! The limits of each kind are described where it is made: [`links`], [`crate::simulator::world::cluster::clock`], [`stalls`],
//! [`slowness`], [`lasting`].

pub mod links;
pub mod slowness;
pub(crate) mod stalls;
pub(crate) mod sustained;

use fastrand::Rng;

use self::{links::CutLink, slowness::SlownessKind};
use crate::simulator::{
    plan::{
        Plan,
        bursts::{ALL, Burst},
    },
    world::{World, random},
};

/// The next event of a burst.
#[derive(Clone, Debug)]
pub enum BurstEvent {
    /// A burst begins.
    Begin(Burst),
    /// These links carry messages again.
    Fix(Vec<CutLink>),
    /// Links that flap are cut or fixed.
    Flap {
        /// The links.
        cuts: Vec<CutLink>,
        /// Whether they are cut now.
        are_cut: bool,
        /// How long each state lasts, in microseconds.
        period: u64,
        /// The time at which the flapping ends.
        until: u64,
    },
    /// Messages are no longer disturbed in this way.
    Clear(Burst),
    /// A leader is asked to transfer its leadership.
    Transfer {
        /// The time between two such requests, in microseconds.
        period: u64,
        /// The time at which the requests end.
        until: u64,
    },
    /// The node gets all of its processor again.
    EndStarvation(usize),
    /// A node turns slow, or is as fast as before.
    Slow {
        /// The node.
        node: usize,
        /// The way in which it is slow.
        how: SlownessKind,
        /// Whether it is slow from now on.
        is_slow: bool,
    },
    /// A node in a crash loop is killed.
    Kill(usize),
    /// These links carry long messages again.
    EndLengthLimit(Vec<CutLink>),
}

/// Draws the bursts.
#[derive(Debug)]
pub struct BurstInjector {
    pub(crate) rng: Rng,
    kinds: Vec<(Burst, f64)>,
    lasts_micros: u64,
}

impl BurstInjector {
    /// The bursts of a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let kinds = ALL.into_iter().zip(plan.bursts.per_minute).map(|((burst, ..), often)| (burst, often));
        Self {
            rng: plan.stream("storms"),
            kinds: kinds.filter(|(_, often)| *often > 0.0).collect(),
            lasts_micros: plan.bursts.lasts_micros,
        }
    }

    /// Draws the next burst and the time until then, in microseconds; `None` if the plan has no bursts.
    fn draw(&mut self) -> Option<(u64, Burst)> {
        random::draw_next_event(&mut self.rng, &self.kinds)
    }

    /// Draws how long a burst lasts, in microseconds, from an exponential distribution.
    pub(crate) fn draw_duration(&mut self) -> u64 {
        random::draw_duration(&mut self.rng, self.lasts_micros)
    }
}

impl World {
    /// Schedules the next burst, if the plan has any.
    pub(crate) fn schedule_burst(&mut self) {
        if let Some((after, burst)) = self.bursts.draw() {
            self.schedule_burst_event(after, BurstEvent::Begin(burst));
        }
    }

    /// Handles the next event of a burst; the quiet phase ends all bursts.
    pub(crate) fn burst_event(&mut self, next: BurstEvent) {
        if self.quiet {
            return;
        }
        match next {
            BurstEvent::Begin(burst) => {
                self.begin_burst(burst);
                self.schedule_burst();
            }
            BurstEvent::Fix(cuts) => self.network.fix_all(&cuts),
            BurstEvent::Flap { cuts, are_cut, period, until } => self.flap(cuts, are_cut, period, until),
            BurstEvent::Clear(burst) => self.network.disturbances.clear(burst),
            BurstEvent::Transfer { period, until } => self.transfer_again(period, until),
            BurstEvent::EndStarvation(node) => self.machines[node].starved = None,
            BurstEvent::Slow { node, how, is_slow } => self.set_slow(node, how, is_slow),
            BurstEvent::Kill(node) => self.kill_in_loop(node),
            BurstEvent::EndLengthLimit(links) => self.network.limit_length(&links, usize::MAX),
        }
    }

    fn begin_burst(&mut self, burst: Burst) {
        let node = self.bursts.rng.usize(..self.machines.len());
        self.counts.bursts[burst as usize] += 1;
        self.trace.log(self.now, || format!("BURST {burst:?} (node {})", node + 1));
        match burst {
            Burst::Split | Burst::Isolate | Burst::IsolateLeader | Burst::Bridge | Burst::Ring | Burst::Flap => {
                self.cut_shape(burst, node);
            }
            Burst::Loss | Burst::Duplicates | Burst::Reorder | Burst::Minutes | Burst::Corrupt => {
                self.network.disturbances.disturb(burst, &mut self.bursts.rng);
                let lasts = self.bursts.draw_duration();
                self.schedule_burst_event(lasts, BurstEvent::Clear(burst));
            }
            Burst::Reset => self.reset_some(node),
            Burst::Reject => self.reject(node),
            Burst::Slow => self.slow_down(node),
            Burst::LongLoss => self.lose_long_messages(node),
            Burst::CrashLoop => self.begin_crash_loop(node),
            Burst::Sites => self.draw_sites(),
            Burst::Clog => self.clog(node),
            Burst::Transfers => {
                let until = self.now + self.bursts.draw_duration();
                let period = self.bursts.rng.u64(20_000..500_000);
                self.transfer_again(period, until);
            }
            Burst::Starve | Burst::PauseInTurn | Burst::PauseAfterSync => self.stall(burst, node),
            Burst::ClockRate | Burst::ClockForward | Burst::ClockBack => self.disturb_clock(burst, node),
        }
    }
}
