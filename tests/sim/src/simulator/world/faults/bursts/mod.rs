//! Fault bursts, which create harsher conditions than the faults in [`super::injector`]. They include partitions of
//! many shapes, links that flap, clog, or lose or duplicate half of their messages, clocks that run at half or double
//! speed or jump by years, and threads that pause in the middle of their work.
//!
//! Half of all seeds have no bursts. Each of the others disables most kinds, and randomly chooses the frequency and
//! duration of the rest (swarm testing). All random choices here come from separate random streams, so they don't
//! affect a seed's other choices.
//!
//! Each kind's limitations are described in the module that implements it: [`links`],
//! [`crate::simulator::world::cluster::clock`], [`stalls`], [`slowness`] and [`sustained`].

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

/// A scheduled event that starts, continues or ends a fault burst.
#[derive(Clone, Debug)]
pub enum BurstEvent {
    /// A fault burst of the given kind starts.
    Begin(Burst),
    /// The given cut links are restored.
    Fix(Vec<CutLink>),
    /// Flapping links toggle between cut and open.
    Flap {
        /// The directed links that are flapping.
        cuts: Vec<CutLink>,
        /// Whether the flapping links are currently cut.
        are_cut: bool,
        /// Average time between toggles of the flapping links, in microseconds.
        period: u64,
        /// Simulated time at which the links stop flapping.
        until: u64,
    },
    /// A network fault burst of the given kind ends, so messages are no longer lost, duplicated, corrupted or delayed
    /// by it.
    Clear(Burst),
    /// A random shard's leader receives a leadership transfer request. The event repeats every `period` microseconds
    /// until the time `until`.
    Transfer {
        /// Interval between leadership transfer requests, in microseconds.
        period: u64,
        /// Simulated time at which the leadership transfer requests stop.
        until: u64,
    },
    /// CPU throttling of the given node ends.
    EndStarvation(usize),
    /// A node becomes slow, or returns to normal speed.
    Slow {
        /// Index of the node whose speed changes.
        node: usize,
        /// The resource that is slow: disk, CPU or network.
        how: SlownessKind,
        /// Whether the node becomes slow (true) or returns to normal speed (false).
        is_slow: bool,
    },
    /// The given node is killed as part of a crash loop.
    Kill(usize),
    /// The given links stop dropping large messages.
    EndLengthLimit(Vec<CutLink>),
}

/// Randomly chooses the kind, timing and duration of fault bursts.
#[derive(Debug)]
pub struct BurstInjector {
    pub(crate) rng: Rng,
    kinds: Vec<(Burst, f64)>,
    lasts_micros: u64,
}

impl BurstInjector {
    /// Creates an injector for the kinds of fault burst that `plan` enables.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let kinds = ALL.into_iter().zip(plan.bursts.per_minute).map(|((burst, ..), often)| (burst, often));
        Self {
            rng: plan.stream("storms"),
            kinds: kinds.filter(|(_, often)| *often > 0.0).collect(),
            lasts_micros: plan.bursts.lasts_micros,
        }
    }

    /// Randomly chooses the next burst, and returns the delay until it starts (in microseconds) and its kind. Returns
    /// `None` if the plan has no bursts.
    fn draw(&mut self) -> Option<(u64, Burst)> {
        random::draw_next_event(&mut self.rng, &self.kinds)
    }

    /// Returns a random, exponentially distributed burst duration in microseconds.
    pub(crate) fn draw_duration(&mut self) -> u64 {
        random::draw_duration(&mut self.rng, self.lasts_micros)
    }
}

impl World {
    /// Schedules the next fault burst, if the plan enables any.
    pub(crate) fn schedule_burst(&mut self) {
        if let Some((after, burst)) = self.bursts.draw() {
            self.schedule_burst_event(after, BurstEvent::Begin(burst));
        }
    }

    /// Handles a fault burst event. Does nothing once fault injection has stopped, since that ends all bursts.
    pub(crate) fn burst_event(&mut self, next: BurstEvent) {
        if self.quiet {
            return;
        }
        match next {
            BurstEvent::Begin(burst) => {
                self.begin_burst(burst);
                self.schedule_burst();
            }
            BurstEvent::Fix(cuts) => self.network.uncut_all(&cuts),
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
            Burst::Reject => self.isolate_with_reset(node),
            Burst::Slow => self.slow_down(node),
            Burst::LongLoss => self.drop_large_messages(node),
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
