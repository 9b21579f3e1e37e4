//! Offers a cluster ten times the load that it can serve. Goodput must not collapse, the load must not cause an
//! election, and every queue must stay within its limit.
//!
//! The first phase finds the peak: the same cluster is run under increasing loads until the number of operations that
//! succeed within their deadline stops growing. The second phase offers ten times that goodput for a few seconds,
//! without faults, from clients that follow the router's retry policy. [`OverloadReport::violations`] lists the
//! requirements that weren't met: *goodput* of at least 90% of the peak; *no elections*; and, at every sample, bounded
//! numbers of requests in the inbox and in each shard, and bounded memtables and retained Raft entries. Afterwards the
//! cluster must recover, and all checkers verify its responses.
//!
//! Two mechanisms make this possible. Under load, the inbox ([`kv_core::inbox`]) prioritizes the node's own inputs and
//! peer messages over client requests, and rejects requests that have waited too long. The client-side router also
//! throttles itself, sending a node about twice as many operations as the node accepts.
//!
//! The machines are deliberately slow, so that it is feasible to simulate ten times their capacity. An input costs
//! [`INPUT_MICROS`], about fifty times as much as on a real machine. The limits on input counts are lowered by the same
//! factor ([`SLOWDOWN_FACTOR`]), so a full queue takes as long to process as on a real node.
//!
//! *Not covered*: the cost of a rejection in gRPC (a rejection at the inbox is assumed to cost 1% of an input); unfair
//! clients; the server's connections and memory use; a slow disk as the bottleneck (here, the bottleneck is the node's
//! thread).

use kv_core::{inbox::Limits, settings::Settings};

use crate::simulator::{
    plan::{Costs, Options, Plan, Workload},
    report::trace::Trace,
    world::World,
};

/// The factor by which a machine in the overload test is slower than a real one.
pub const SLOWDOWN_FACTOR: u64 = 50;
/// Simulated time to process one input in an event loop turn, in microseconds.
pub const INPUT_MICROS: u64 = 500;
/// Simulated time to reject a request at the inbox, in microseconds.
const REFUSE_MICROS: u64 = INPUT_MICROS / 100;
/// The loads to try when searching for peak goodput, in operations per second.
const LOADS: [u64; 6] = [500, 1_000, 2_000, 3_000, 4_000, 6_000];
/// The load offered in the overload phase, as a multiple of peak goodput.
const OVERLOAD_FACTOR: u64 = 10;
/// Minimum goodput under overload, as a percentage of peak goodput.
const GOODPUT_PERCENT_MIN: u64 = 90;
/// Time for which the load runs before measurement starts, in microseconds, so that sessions are open and queues have
/// filled.
const WARM_UP_MICROS: u64 = 2_500_000;
/// Interval between samples of the queue depths, in microseconds.
const POLL_MICROS: u64 = 10_000;

/// The maximum depth of each queue, across all nodes and shards.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueDepths {
    /// Maximum number of requests in a node's inbox.
    pub requests: usize,
    /// Maximum number of requests waiting for a response from one shard.
    pub waiting: usize,
    /// Maximum total size of a node's memtables, in bytes.
    pub table_bytes: usize,
    /// Maximum size of the Raft log entries that a shard retains, in bytes.
    pub kept_bytes: usize,
}

/// The results of running the cluster under one fixed load.
#[derive(Clone, Debug)]
pub struct LoadMeasurement {
    /// The offered load, in operations per second.
    pub offered: u64,
    /// Number of operations per second that succeeded within their deadline.
    pub goodput: u64,
    /// Number of requests that clients sent per second, including retries.
    pub attempts: u64,
    /// Number of leader elections won during the measurement.
    pub elections: u64,
    /// The maximum depth of each queue during the measurement.
    pub queues: QueueDepths,
    /// A description of the violated property or exceeded queue limit, if any.
    pub failure: Option<String>,
}

/// The results of an overload test, at peak load and under overload.
#[derive(Clone, Debug)]
pub struct OverloadReport {
    /// The measurements from the search for peak goodput: every load up to the peak, and one more.
    pub search: Vec<LoadMeasurement>,
    /// The measurement with the highest goodput.
    pub peak: LoadMeasurement,
    /// The measurement with an offered load of ten times the peak goodput.
    pub overload: LoadMeasurement,
}

impl OverloadReport {
    /// Returns a description of each requirement that the overload test violated.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let mut broken: Vec<String> =
            self.search.iter().chain([&self.overload]).filter_map(|measured| measured.failure.clone()).collect();
        // If the cluster can't even serve the lowest load, there is no meaningful peak to compare against.
        if let Some(LoadMeasurement { offered, goodput, .. }) = self.search.first()
            && goodput * 100 < offered * GOODPUT_PERCENT_MIN
        {
            broken.push(format!("of {offered} operations a second, which can be borne, {goodput} were answered"));
        }
        if self.overload.goodput * 100 < self.peak.goodput * GOODPUT_PERCENT_MIN {
            let left = self.overload.goodput;
            let peak = self.peak.goodput;
            broken.push(format!("goodput fell from {peak} to {left} operations a second"));
        }
        if self.overload.elections > 0 {
            broken.push(format!("load caused {} elections", self.overload.elections));
        }
        broken
    }
}

/// Finds the peak goodput by trying `loads` in order, then offers ten times that goodput. Each measurement lasts `secs`
/// simulated seconds.
#[must_use]
pub fn measure(seed: u64, secs: u64, loads: &[u64]) -> OverloadReport {
    let mut search: Vec<LoadMeasurement> = Vec::new();
    for load in loads {
        let measured = measure_load(seed, *load, secs);
        let is_more = search.iter().all(|before| measured.goodput * 100 > before.goodput * 105);
        search.push(measured);
        if !is_more {
            break;
        }
    }
    let peak = search.iter().max_by_key(|measured| measured.goodput).expect("a load was offered").clone();
    let overload = measure_load(seed, (OVERLOAD_FACTOR * peak.goodput).max(1), secs);
    OverloadReport { search, peak, overload }
}

/// Runs a short overload test that searches only two loads, for one second each: one that the cluster can serve, and
/// one that roughly reaches the peak.
#[must_use]
pub fn measure_briefly(seed: u64) -> OverloadReport {
    measure(seed, 1, &[2_000, 6_000])
}

/// Returns the loads to try when searching for peak goodput, in operations per second.
#[must_use]
pub fn loads() -> &'static [u64] {
    &LOADS
}

fn measure_load(seed: u64, offered: u64, secs: u64) -> LoadMeasurement {
    let mut world = World::new(plan(seed, offered), Trace::new(None));
    world.run_until(WARM_UP_MICROS);
    let before = (succeeded(&world), world.counts.elections, world.counts.attempts);
    let mut queues = QueueDepths::default();
    for _ in 0..secs * 1_000_000 / POLL_MICROS {
        world.run_until(world.now + POLL_MICROS);
        sample_queues(&world, &mut queues);
    }
    let goodput = (succeeded(&world) - before.0) / secs;
    let elections = world.counts.elections - before.1;
    let attempts = (world.counts.attempts - before.2) / secs;
    let bounds = bounds(&world.plan);
    world.closing = true;
    let failure = world.end().0.failure.map(|violation| violation.to_string());
    let failure = failure.or_else(|| exceeded_bound(&queues, &bounds));
    LoadMeasurement { offered, goodput, attempts, elections, queues, failure }
}

fn succeeded(world: &World) -> u64 {
    let told = world.counts.operations.iter();
    told.filter(|((_, told), _)| matches!(*told, "ok" | "conflict")).map(|(_, count)| count).sum()
}

fn sample_queues(world: &World, most: &mut QueueDepths) {
    for machine in &world.machines {
        let Some(process) = &machine.process else { continue };
        most.requests = most.requests.max(process.inbox.requests());
        let statuses = process.node.status().shards;
        let tables = statuses.iter().map(|status| status.table_bytes).sum();
        most.table_bytes = most.table_bytes.max(tables);
        for status in &statuses {
            most.waiting = most.waiting.max(status.waiting);
            most.kept_bytes = most.kept_bytes.max(status.log_bytes);
        }
    }
}

/// Returns the maximum allowed depth of each queue under the given plan.
fn bounds(plan: &Plan) -> QueueDepths {
    let settings = &plan.settings;
    // Allow for one turn's worth of entries that were proposed before the limit was noticed.
    let turn_bytes = plan.inbox.turn_inputs_max * (plan.workload.value_bytes_max + 256);
    QueueDepths {
        requests: plan.inbox.requests_max,
        waiting: settings.waiting_requests_max,
        table_bytes: settings.tables_bytes_max + turn_bytes,
        // Twice the limit on entries retained behind the checkpoint, plus the uncommitted entries.
        kept_bytes: 2 * settings.kept_bytes_max + settings.uncommitted_bytes_max + turn_bytes,
    }
}

fn exceeded_bound(seen: &QueueDepths, bounds: &QueueDepths) -> Option<String> {
    let queues = [
        ("requests at the door", seen.requests, bounds.requests),
        ("requests waiting for a shard", seen.waiting, bounds.waiting),
        ("bytes of tables", seen.table_bytes, bounds.table_bytes),
        ("bytes of kept entries", seen.kept_bytes, bounds.kept_bytes),
    ];
    let (name, seen, bound) = queues.into_iter().find(|(_, seen, bound)| seen > bound)?;
    Some(format!("{name}: {seen}, where {bound} is the bound"))
}

fn plan(seed: u64, operations_per_second: u64) -> Plan {
    let light = Plan::draw(seed, Options { light: true, ..Options::default() });
    let real = Limits::default();
    let slower = SLOWDOWN_FACTOR as usize;

    Plan {
        shards: 3,
        costs: Costs { turn_micros: 100, input_micros: INPUT_MICROS, ..light.costs },
        refuse_micros: REFUSE_MICROS,
        inbox: Limits {
            requests_max: real.requests_max / slower,
            turn_inputs_max: real.turn_inputs_max / slower,
            ..real
        },
        settings: Settings {
            waiting_requests_max: Settings::default().waiting_requests_max / slower,
            active_bytes_max: 256 * 1024,
            tables_bytes_max: 2 * 1024 * 1024,
            kept_bytes_max: 512 * 1024,
            uncommitted_bytes_max: 2 * 1024 * 1024,
            ..light.settings
        },
        workload: Workload {
            // Enough clients that none has more operations in flight than one stream allows.
            clients: 48,
            operations_per_second,
            open_max: usize::MAX,
            keys: 400,
            deadline_micros: 2_000_000,
            ..light.workload
        },
        ..light
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goodput_collapse_is_detected() {
        let measured = |goodput| LoadMeasurement {
            offered: 1,
            goodput,
            attempts: 1,
            elections: 0,
            queues: QueueDepths::default(),
            failure: None,
        };
        let figures = |left| OverloadReport { search: Vec::new(), peak: measured(1_000), overload: measured(left) };
        assert!(figures(900).violations().is_empty());
        assert_eq!(figures(899).violations().len(), 1);
        let at_first = |goodput| OverloadReport {
            search: vec![LoadMeasurement { offered: 500, ..measured(goodput) }],
            ..figures(900)
        };
        assert!(at_first(450).violations().is_empty());
        assert_eq!(at_first(449).violations().len(), 1);
        let full = QueueDepths { requests: 11, ..QueueDepths::default() };
        assert!(exceeded_bound(&full, &QueueDepths { requests: 10, ..QueueDepths::default() }).is_some());
    }
}
