//! Failover time measurements. A fault is only measured if it hit a healthy cluster while no other fault was active.

use std::time::Duration;

/// The failover times that were measured during a run.
#[derive(Debug, Default)]
pub(crate) struct Failovers {
    /// Failover times after killing the node that led the most shards. For each kill, holds the time that each of those
    /// shards took to accept a write again.
    pub(crate) kills: Vec<Vec<Duration>>,
    /// Failover times after pausing the node that led the most shards with SIGSTOP. For each pause, holds the time that
    /// each of those shards took to accept a write again.
    pub(crate) freezes: Vec<Vec<Duration>>,
    /// One entry per slow disk fault, with the time from when the node's syncs became slow until it no longer led any
    /// shard.
    pub(crate) slow_nodes: Vec<Duration>,
}

impl Failovers {
    /// Prints the p50, p99 and maximum of each kind of failover time that was measured.
    pub(crate) fn print(&self) {
        for (fault, rounds) in [("a kill", &self.kills), ("a freeze", &self.freezes)] {
            let first = rounds.iter().filter_map(|waits| waits.iter().min().copied());
            print_times(&format!("first write after {fault}"), first.collect());
            print_times(&format!("each shard after {fault}"), rounds.concat());
        }
        print_times("last leadership transfer from a slow node", self.slow_nodes.clone());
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
