//! Generates a run's schedule from its seed and length.
//!
//! | share | part | steps |
//! |---|---|---|
//! | 25 % | opening | a rolling restart and a replacement under load, and in a long run a quiet rolling restart, in random order |
//! | 65 % | steady stretch | spells of load and quiet spells, without restarts, so that leaks accumulate |
//! | 10 % | closing | a rolling restart of the aged cluster under load |

use std::{fmt, time::Duration};

use fastrand::Rng;

use crate::cluster::NODES;

/// Average length of a spell of load and the following quiet spell in the steady stretch.
const CYCLE: Duration = Duration::from_mins(5);
/// Minimum length of a run that has a rolling restart in a quiet spell.
const QUIET_RESTART_RUN_MIN: Duration = Duration::from_mins(10);

/// An operator's action or a fault. Nodes are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// Restarts all nodes gracefully, in this order.
    RollingRestart([usize; NODES]),
    /// Kills a node, wipes its disk, and starts an empty node in its place after `downtime`.
    Replacement { node: usize, downtime: Duration },
}

/// One spell of load, or one quiet spell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The step's minimum length. It lasts longer if its event does.
    pub(crate) length: Duration,
    pub(crate) is_quiet: bool,
    /// The event that starts after [`Self::lead_time`].
    pub(crate) event: Option<Event>,
}

impl Step {
    /// Returns the time from the step's start to its event, in which the WAL rolls over while some shards are idle.
    pub(crate) fn lead_time(&self) -> Duration {
        self.length.mul_f64(0.7)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {} s", if self.is_quiet { "quiet" } else { "load" }, self.length.as_secs())?;
        match self.event {
            Some(Event::RollingRestart(order)) => write!(f, ", with a rolling restart of nodes {order:?}"),
            Some(Event::Replacement { node, .. }) => write!(f, ", with the replacement of node {node}"),
            None => Ok(()),
        }
    }
}

/// The steps of a run, in three consecutive parts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Schedule {
    pub(crate) opening: Vec<Step>,
    pub(crate) steady: Vec<Step>,
    pub(crate) closing: Step,
}

impl Schedule {
    pub(crate) fn new(length: Duration, random: &mut Rng) -> Self {
        let step = |share, is_quiet, event| Step { length: length.mul_f64(share), is_quiet, event };

        let downtime = Duration::from_millis(random.u64(1_000..10_000));
        let replacement = Event::Replacement { node: random.usize(1..=NODES), downtime };
        let mut opening = vec![step(0.11, false, Some(rolling_restart(random))), step(0.11, false, Some(replacement))];
        opening.push(step(0.03, true, (length >= QUIET_RESTART_RUN_MIN).then(|| rolling_restart(random))));
        random.shuffle(&mut opening);

        let cycles = length.mul_f64(0.65).div_duration_f64(CYCLE).ceil() as usize;
        let weights: Vec<_> = (0..cycles).map(|_| 1.0 + random.f64()).collect();
        let mut steady = Vec::new();
        for weight in &weights {
            let share = 0.65 * weight / weights.iter().sum::<f64>();
            let quiet = share * (0.1 + 0.25 * random.f64());
            steady.extend([step(share - quiet, false, None), step(quiet, true, None)]);
        }

        Self { opening, steady, closing: step(0.1, false, Some(rolling_restart(random))) }
    }
}

fn rolling_restart(random: &mut Rng) -> Event {
    let mut order = std::array::from_fn(|index| index + 1);
    random.shuffle(&mut order);
    Event::RollingRestart(order)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn every_schedule_fills_its_length_and_has_all_kinds_of_step() {
        for (seed, secs) in (0..40).zip([10, 60, 1_200, 3_600, 86_400].into_iter().cycle()) {
            let generate = || Schedule::new(Duration::from_secs(secs), &mut Rng::with_seed(seed));
            assert_eq!(generate(), generate());

            let Schedule { opening, steady, closing } = generate();
            let steps = || opening.iter().chain(&steady).chain([&closing]);
            assert_eq!(steps().map(|step| step.length.as_secs_f64()).sum::<f64>().round(), secs as f64);
            assert_eq!(steps().filter(|step| matches!(step.event, Some(Event::Replacement { .. }))).count(), 1);
            assert_matches!(closing.event, Some(Event::RollingRestart(_)));
            assert!(steady.iter().all(|step| step.event.is_none()));
            assert!(steady.iter().any(|step| step.is_quiet));
        }
    }
}
