//! The kinds of burst, and how often each comes in a run. [`crate::simulator::world::faults::bursts`] makes them.

use fastrand::Rng;

/// True time, in millionths.
pub const TRUE_RATE_PPM: u64 = 1_000_000;
/// The slowest rate that a burst draws: half of true time.
pub const RATE_PPM_MIN: u64 = TRUE_RATE_PPM / 2;
/// The fastest rate that a burst draws: twice true time.
pub const RATE_PPM_MAX: u64 = TRUE_RATE_PPM * 2;

/// The kinds of burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Burst {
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
    /// Links are cut and fixed again and again.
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
    /// Connections are reset while both ends run.
    Reset,
    /// A node is cut off by a firewall that resets its connections.
    Reject,
    /// Nodes are slow for many seconds.
    Slow,
    /// A node's links lose long messages, and carry short ones.
    LongLoss,
    /// A node is killed again and again, soon after each start.
    CrashLoop,
    /// The nodes are in two or three sites, at different distances.
    Sites,
}

/// The number of kinds.
pub const KINDS: usize = 25;
/// So many kinds are drawn before the length of bursts, so that a new kind changes no other choice of a seed.
const KINDS_BEFORE_LENGTH: usize = 19;

/// All kinds, each with its name and its approximate number in a simulated minute, in seeds that have it.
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

/// The names of all kinds.
pub fn names() -> impl Iterator<Item = &'static str> {
    ALL.into_iter().map(|(_, name, _)| name)
}

/// The bursts of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bursts {
    /// The average number of bursts of each kind in a simulated minute.
    pub per_minute: [f64; KINDS],
    /// The average length of a burst, in microseconds.
    pub lasts_micros: u64,
}

impl Bursts {
    /// Draws the bursts of a seed.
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

    /// The name of each kind, with its average number in a simulated minute.
    pub fn kinds(&self) -> impl Iterator<Item = (&'static str, f64)> {
        ALL.into_iter().zip(self.per_minute).map(|((_, name, _), per_minute)| (name, per_minute))
    }

    /// Whether clocks may run at half their rate.
    #[must_use]
    pub fn change_rates(&self) -> bool {
        self.per_minute[Burst::ClockRate as usize] > 0.0
    }
}

impl Burst {
    /// Whether this kind has no effect on a cluster of one node.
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
    fn kinds_are_listed_in_their_order_and_every_one_is_drawn_by_some_seed() {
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
