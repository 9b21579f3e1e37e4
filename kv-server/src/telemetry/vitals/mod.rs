//! The recent past of a node, for the doctor and the page, which have no Prometheus to remember it: rates, the busiest
//! shards and prefixes, slow operations, disruptions, and the growth of the data. All of it is in memory, and bounded.

mod busiest;
pub(crate) mod disruptions;
mod growth;
mod rates;

use std::{collections::VecDeque, sync::Mutex, time::Instant};

use kv_core::{io::Request, node::ShardStatus, shard_map::ShardMap};
use kv_proto::v1;

use self::{
    busiest::HotspotSampler,
    disruptions::{Disruptions, Kind},
    growth::Growth,
    rates::Rates,
};
use super::metrics::Metrics;
use crate::support::{clock, locks::lock};

/// Slow operations that are kept. A further one replaces the oldest.
const SLOW_MAX: usize = 20;

/// The recent past of a node.
#[derive(Default)]
pub(crate) struct Vitals {
    pub(crate) disruptions: Disruptions,
    rates: Mutex<Rates>,
    busiest: Mutex<HotspotSampler>,
    growth: Mutex<Growth>,
    slow: Mutex<VecDeque<v1::SlowOperation>>,
}

impl Vitals {
    /// Called once a second.
    pub(crate) fn record_second(&self, metrics: &Metrics, now: Instant) {
        lock(&self.rates).record(metrics.totals(), now);
        lock(&self.busiest).roll(now);
    }

    /// Called once a minute.
    pub(crate) fn record_sizes(&self, replicas: &[ShardStatus], map: &ShardMap, now: Instant) {
        if let Some(bytes) = growth::cluster_bytes(replicas, map) {
            lock(&self.growth).record(bytes, now);
        }
    }

    /// Counts a request, and returns how many to skip before the next one.
    #[cold]
    pub(crate) fn sample(&self, request: &Request) -> u32 {
        lock(&self.busiest).sample(request.shard, busiest::key_of(&request.operation))
    }

    pub(crate) fn record_slow(&self, operation: v1::SlowOperation) {
        let mut slow = lock(&self.slow);
        if slow.len() == SLOW_MAX {
            slow.pop_front();
        }
        slow.push_back(operation);
    }

    /// The parts of the message that these know.
    pub(crate) fn to_wire(&self) -> v1::Vitals {
        let mut vitals = v1::Vitals { slow: lock(&self.slow).iter().cloned().collect(), ..v1::Vitals::default() };
        lock(&self.rates).fill(&mut vitals);
        lock(&self.busiest).fill(&mut vitals);
        (vitals.growth_bytes_per_day, vitals.growth_seconds) = lock(&self.growth).per_day().unwrap_or_default();

        let now = clock::now();
        vitals.elections = self.disruptions.instability(Kind::Election, now);
        vitals.restarts = self.disruptions.instability(Kind::Restart, now);
        vitals.broken_connections = self.disruptions.instability(Kind::BrokenConnection, now);
        vitals
    }
}
