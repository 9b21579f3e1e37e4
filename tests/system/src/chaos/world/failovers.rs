//! How long the cluster took to get past a failed node. Only faults that met a whole cluster, and no other fault, count.

use std::time::Duration;

/// The measured times of a run.
#[derive(Debug, Default)]
pub(crate) struct Failovers {
    /// After each kill of the busiest node: for each shard that it led, the time until a write to it succeeded.
    pub(crate) kills: Vec<Vec<Duration>>,
    /// The same after it was stopped.
    pub(crate) freezes: Vec<Vec<Duration>>,
    /// The time from the first slow sync of a node until it led no shard.
    pub(crate) slow_nodes: Vec<Duration>,
}

impl Failovers {
    /// Prints a line for each kind of time that was measured.
    pub(crate) fn print(&self) {
        for (fault, rounds) in [("a kill", &self.kills), ("a freeze", &self.freezes)] {
            let first = rounds.iter().filter_map(|waits| waits.iter().min().copied());
            print_times(&format!("first write after {fault}"), first.collect());
            print_times(&format!("each shard after {fault}"), rounds.concat());
        }
        print_times("last hand-over of a slow node", self.slow_nodes.clone());
    }
}

fn print_times(name: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let Some(worst) = times.last() else { return };
    let at = |percent: usize| times[times.len() * percent / 100].as_secs_f64();
    println!(
        "failover    {name}: p50 {:.3} s, p99 {:.3} s, worst {:.3} s of {}",
        at(50),
        at(99),
        worst.as_secs_f64(),
        times.len()
    );
}
