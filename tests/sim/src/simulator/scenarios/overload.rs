//! Offers a cluster ten times the load that it can serve. Goodput must hold, the load may cause no election, and every
//! queue must stay within its bound.
//!
//! The first part finds the peak: the same cluster gets growing loads until more load yields no more operations that
//! succeed within their deadline. The second part offers ten times that goodput for some seconds, without any fault,
//! from clients that retry as the router says. [`OverloadReport::violations`] lists the promises that did not hold: a *goodput* of
//! at least 90 % of the peak; *no election*; and at every check, bounded numbers of requests in the inbox and in each
//! shard, and bounded tables and kept entries. Afterwards the cluster must recover, and all checkers judge its answers.
//!
//! Two mechanisms make this possible. Under load the inbox ([`kv_core::inbox`]) handles the node's own inputs and
//! peers' messages before requests, and refuses requests that have waited for too long. The clients' router throttles
//! itself: it sends a node about twice as many operations as the node accepts.
//!
//! The machines are slow on purpose, so that ten times their capacity can be simulated. An input costs
//! [`INPUT_MICROS`], about fifty times as much as on a real machine. The bounds that count inputs are lower by the same
//! factor ([`SLOWDOWN_FACTOR`]), so that a full queue takes as long to process as on a real node.
//!
//! *Left out*: the cost of a refusal in gRPC (a refusal at the inbox is assumed to cost a hundredth of an input);
//! unfair clients; connections and memory of the shell; a slow disk as the bottleneck, which is the node's thread here.

use kv_core::{inbox::Limits, settings::Settings};

use crate::simulator::{
    plan::{Costs, Options, Plan, Workload},
    report::trace::Trace,
    world::World,
};

/// How many times slower the simulated machine is than a real one.
pub const SLOWDOWN_FACTOR: u64 = 50;
/// The cost of an input of a turn.
pub const INPUT_MICROS: u64 = 500;
/// The cost of a refusal at the inbox.
const REFUSE_MICROS: u64 = INPUT_MICROS / 100;
/// The loads that are tried to find the peak, in operations a second.
const LOADS: [u64; 6] = [500, 1_000, 2_000, 3_000, 4_000, 6_000];
/// The overload as a multiple of the peak's goodput.
const OVERLOAD_FACTOR: u64 = 10;
/// The least share of the peak's goodput that must remain, in percent.
const GOODPUT_PERCENT_MIN: u64 = 90;
/// The load runs for this long before anything is counted, so that sessions are open and queues filled.
const WARM_UP_MICROS: u64 = 2_500_000;
/// How often the queues are checked.
const POLL_MICROS: u64 = 10_000;

/// The highest fill of each queue, on any node or shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueDepths {
    /// Requests in a node's inbox.
    pub requests: usize,
    /// Requests that wait for an answer of a shard.
    pub waiting: usize,
    /// Bytes in a node's tables.
    pub table_bytes: usize,
    /// Bytes in a shard's kept entries.
    pub kept_bytes: usize,
}

/// The measurements under one load.
#[derive(Clone, Debug)]
pub struct LoadMeasurement {
    /// Operations offered in a second.
    pub offered: u64,
    /// Operations in a second that succeeded within their deadline.
    pub goodput: u64,
    /// Requests that clients sent in a second.
    pub attempts: u64,
    /// Elections won during the measurement.
    pub elections: u64,
    /// The highest fill of each queue.
    pub queues: QueueDepths,
    /// The property that did not hold, if any.
    pub failure: Option<String>,
}

/// The results for the peak and for the overload.
#[derive(Clone, Debug)]
pub struct OverloadReport {
    /// All loads that were tried: those up to the peak, and one more.
    pub search: Vec<LoadMeasurement>,
    /// The load with the best goodput.
    pub peak: LoadMeasurement,
    /// The results under the overload.
    pub overload: LoadMeasurement,
}

impl OverloadReport {
    /// The promises that did not hold.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let mut broken: Vec<String> =
            self.search.iter().chain([&self.overload]).filter_map(|measured| measured.failure.clone()).collect();
        // If the cluster can't even serve the first load, there is no peak to compare with.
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

/// Finds the peak, then offers ten times as much. Each measurement takes `secs` seconds.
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

/// A short version with two loads of a second each: one that the cluster can serve, and one that about reaches the
/// peak.
#[must_use]
pub fn measure_briefly(seed: u64) -> OverloadReport {
    measure(seed, 1, &[2_000, 6_000])
}

/// The loads that are tried to find the peak.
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

/// The upper bound of each queue.
fn bounds(plan: &Plan) -> QueueDepths {
    let settings = &plan.settings;
    // One turn may apply entries that were proposed before the bound was seen.
    let turn_bytes = plan.inbox.turn_inputs_max * (plan.workload.value_bytes_max + 256);
    QueueDepths {
        requests: plan.inbox.requests_max,
        waiting: settings.waiting_requests_max,
        table_bytes: settings.tables_bytes_max + turn_bytes,
        // Twice the entries behind the checkpoint, and those that are not committed yet.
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
            // With so many clients, none has more operations open than one stream allows.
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
    fn a_collapse_is_seen() {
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
