//! The kinds of fault bursts, and how often each occurs in a run. [`crate::simulator::world::faults::bursts`] injects
//! them.

use fastrand::Rng;

/// The rate of a perfectly accurate clock, in parts per million.
pub const TRUE_RATE_PPM: u64 = 1_000_000;
/// The slowest clock rate that a fault burst can set, in parts per million: half speed.
pub const RATE_PPM_MIN: u64 = TRUE_RATE_PPM / 2;
/// The fastest clock rate that a fault burst can set, in parts per million: double speed.
pub const RATE_PPM_MAX: u64 = TRUE_RATE_PPM * 2;

/// A kind of fault burst, a temporary disturbance of the network, a process or a clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Burst {
    /// A random number of nodes is partitioned from the rest.
    Split,
    /// One node is partitioned from all others.
    Isolate,
    /// A shard's leader is partitioned from all other nodes.
    IsolateLeader,
    /// The network is partitioned into two halves, with one node that can reach both.
    Bridge,
    /// The nodes form a ring, in which each node can only reach its neighbours.
    Ring,
    /// Network links repeatedly go down and come back up.
    Flap,
    /// Up to half of all messages are dropped.
    Loss,
    /// Up to half of all messages are delivered twice.
    Duplicates,
    /// Messages are delivered out of order.
    Reorder,
    /// A few messages are delayed by minutes.
    Minutes,
    /// Network links stall for a while, then deliver their whole backlog.
    Clog,
    /// Network frames are corrupted, which closes the connection and loses the messages in those frames.
    Corrupt,
    /// Leaders repeatedly receive leadership transfer requests.
    Transfers,
    /// A node gets only 5% of its CPU time.
    Starve,
    /// A node pauses after one iteration of its event loop, before it sends the resulting messages or performs any
    /// other output.
    PauseInTurn,
    /// A node pauses after its WAL is synced, before it is notified of the sync.
    PauseAfterSync,
    /// A node's clock runs faster or slower than real time.
    ClockRate,
    /// A node's clock jumps forward.
    ClockForward,
    /// A node's clock jumps backward.
    ClockBack,
    /// Connections are reset although both endpoints keep running.
    Reset,
    /// A node is isolated by a firewall that resets its connections.
    Reject,
    /// Nodes become slow for many seconds.
    Slow,
    /// A node's links drop large messages but still deliver small ones.
    LongLoss,
    /// A node is killed repeatedly, shortly after each start.
    CrashLoop,
    /// The nodes are spread over two or three sites, with different latencies between the sites.
    Sites,
}

/// Number of variants of `Burst`.
pub const KINDS: usize = 25;
/// Number of fault burst kinds whose rates are generated before the burst duration. The rates of newer kinds are
/// generated after it, so that adding a kind doesn't change the random values that existing seeds produce.
const KINDS_BEFORE_LENGTH: usize = 19;

/// Every kind of fault burst, with its name and its approximate number of occurrences per simulated minute in seeds
/// that enable it.
pub(crate) const ALL: [(Burst, &str, f64); KINDS] = [
    (Burst::Split, "split", 5.0),
    (Burst::Isolate, "isolate", 5.0),
    (Burst::IsolateLeader, "isolate-leader", 6.0),
    (Burst::Bridge, "bridge", 4.0),
    (Burst::Ring, "ring", 4.0),
    (Burst::Flap, "flap", 4.0),
    (Burst::Loss, "loss", 3.0),
    (Burst::Duplicates, "duplicates", 3.0),
    (Burst::Reorder, "reorder", 3.0),
    (Burst::Minutes, "minutes", 2.0),
    (Burst::Clog, "clog", 5.0),
    (Burst::Corrupt, "corrupt", 3.0),
    (Burst::Transfers, "transfers", 3.0),
    (Burst::Starve, "starve", 3.0),
    (Burst::PauseInTurn, "pause-in-turn", 8.0),
    (Burst::PauseAfterSync, "pause-after-sync", 8.0),
    (Burst::ClockRate, "clock-rate", 8.0),
    (Burst::ClockForward, "clock-forward", 4.0),
    (Burst::ClockBack, "clock-back", 4.0),
    (Burst::Reset, "reset", 20.0),
    (Burst::Reject, "reject", 6.0),
    (Burst::Slow, "slow", 2.0),
    (Burst::LongLoss, "long-loss", 2.0),
    (Burst::CrashLoop, "crash-loop", 1.0),
    (Burst::Sites, "sites", 2.0),
];

/// Returns the names of all kinds of fault bursts.
pub fn names() -> impl Iterator<Item = &'static str> {
    ALL.into_iter().map(|(_, name, _)| name)
}

/// The frequency and duration of fault bursts in a simulation run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bursts {
    /// Average number of bursts per simulated minute, indexed by `Burst` variant.
    pub per_minute: [f64; KINDS],
    /// Average duration of a fault burst, in microseconds.
    pub lasts_micros: u64,
}

impl Bursts {
    /// Generates random burst frequencies and a duration for a cluster of `nodes` nodes. Half of all seeds have no
    /// bursts.
    #[must_use]
    pub fn draw(mut rng: Rng, nodes: u64) -> Self {
        if rng.bool() {
            return Self::default();
        }

        let mut lasts_micros = 0;
        let per_minute = ALL.map(|(burst, _, per_minute)| {
            if burst as usize == KINDS_BEFORE_LENGTH {
                lasts_micros = [300_000, 2_000_000, 8_000_000][rng.usize(..3)];
            }
            let chosen = rng.u32(..4) == 0;
            let per_minute = per_minute * (0.3 + 1.4 * rng.f64());
            if chosen && (nodes > 1 || !burst.needs_peers()) { per_minute } else { 0.0 }
        });
        Self { per_minute, lasts_micros }
    }

    /// Returns the name of each kind of burst, with its average number of occurrences per simulated minute.
    pub fn kinds(&self) -> impl Iterator<Item = (&'static str, f64)> {
        ALL.into_iter().zip(self.per_minute).map(|((_, name, _), per_minute)| (name, per_minute))
    }

    /// Returns whether fault bursts may change clock rates in this run. Such a burst can slow a clock to half speed.
    #[must_use]
    pub fn change_rates(&self) -> bool {
        self.per_minute[Burst::ClockRate as usize] > 0.0
    }
}

impl Burst {
    /// Returns whether this kind of burst needs more than one node to have any effect.
    fn needs_peers(self) -> bool {
        matches!(
            self,
            Self::Split
                | Self::Isolate
                | Self::IsolateLeader
                | Self::Bridge
                | Self::Ring
                | Self::Flap
                | Self::Transfers
                | Self::Reset
                | Self::Reject
                | Self::LongLoss
                | Self::Sites
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulator::plan::{Options, Plan};

    #[test]
    fn kinds_are_listed_in_order_and_each_is_generated_by_some_seed() {
        for (place, (burst, ..)) in ALL.iter().enumerate() {
            assert_eq!(*burst as usize, place);
        }
        let plans = || (1..400).map(|seed| Plan::draw(seed, Options::default()).bursts);
        for (burst, ..) in ALL {
            assert!(plans().any(|bursts| bursts.per_minute[burst as usize] > 0.0), "{burst:?}");
        }
        let calm = plans().filter(|bursts| bursts.per_minute.iter().all(|per_minute| *per_minute == 0.0)).count();
        assert!((150..300).contains(&calm), "{calm} of 399 seeds have none");
        let light = Plan::draw(1, Options { light: true, ..Options::default() });
        assert!(light.bursts.per_minute.iter().all(|per_minute| *per_minute == 0.0));
    }
}
