//! A node's recent statistics: request rates, the busiest shards and prefixes, slow operations, disruptions and data
//! growth. They serve the doctor and the web UI, which can't rely on Prometheus for history. Everything is kept in
//! memory and is bounded in size.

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

/// Maximum number of slow operations retained. Beyond that, the oldest is evicted.
const SLOW_MAX: usize = 20;

/// A node's recent statistics, such as request rates and slow operations, for `kv doctor` and the web UI.
#[derive(Default)]
pub(crate) struct Vitals {
    pub(crate) disruptions: Disruptions,
    /// The port on which the node serves the web UI, if it does.
    pub(crate) ui_port: std::sync::OnceLock<u16>,
    rates: Mutex<Rates>,
    busiest: Mutex<HotspotSampler>,
    growth: Mutex<Growth>,
    slow: Mutex<VecDeque<v1::SlowOperation>>,
}

impl Vitals {
    /// Samples the request and sync counters, and advances the hotspot sampling window. Called once per second.
    pub(crate) fn record_second(&self, metrics: &Metrics, now: Instant) {
        lock(&self.rates).record(metrics.totals(), now);
        lock(&self.busiest).roll(now);
    }

    /// Samples the sizes of the node's replicas for the data growth estimate. Called once per minute.
    pub(crate) fn record_sizes(&self, replicas: &[ShardStatus], map: &ShardMap, now: Instant) {
        if let Some(bytes) = growth::cluster_bytes(replicas, map) {
            lock(&self.growth).record(bytes, now);
        }
    }

    /// Records a sampled request for hotspot detection, and returns the number of requests to skip before the next
    /// sample.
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

    /// Converts these statistics to a `v1::Vitals` protobuf message. The message's other fields keep their defaults.
    pub(crate) fn to_wire(&self) -> v1::Vitals {
        let mut vitals = v1::Vitals { slow: lock(&self.slow).iter().cloned().collect(), ..v1::Vitals::default() };
        vitals.ui_port = self.ui_port.get().map_or(0, |port| (*port).into());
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
