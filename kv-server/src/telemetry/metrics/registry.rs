//! The registry of one node. Each metric is created once with its help text, and every scrape has the same order.
//!
//! Other modules use handles of the crate `metrics`. These don't depend on a registry and have a `noop` for tests.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use metrics::{Counter, CounterFn, Gauge, GaugeFn};
use prometheus::{GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, TextEncoder};

/// The metrics of a node.
#[derive(Default)]
pub(super) struct Registry {
    families: prometheus::Registry,
    /// Those that other modules keep. They may be requested more than once.
    own: Mutex<Own>,
}

#[derive(Default)]
struct Own {
    counters: BTreeMap<&'static str, Counter>,
    gauges: BTreeMap<&'static str, Gauge>,
}

const NAMED_ONCE: &str = "names and labels are constants, and each family is made once";

impl Registry {
    /// A counter without labels.
    pub(super) fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.add(IntCounter::new(name, help))
    }

    /// Counters with these labels.
    pub(super) fn counters(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.add(IntCounterVec::new(Opts::new(name, help), labels))
    }

    /// A counter of fractional values.
    pub(super) fn counter_of_parts(&self, name: &str, help: &str) -> prometheus::Counter {
        self.add(prometheus::Counter::new(name, help))
    }

    /// A gauge without labels.
    pub(super) fn gauge(&self, name: &str, help: &str) -> prometheus::Gauge {
        self.add(prometheus::Gauge::new(name, help))
    }

    /// Gauges with these labels.
    pub(super) fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.add(GaugeVec::new(Opts::new(name, help), labels))
    }

    /// A histogram without labels.
    pub(super) fn histogram(&self, name: &str, help: &str, buckets: &[f64]) -> Histogram {
        self.add(Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets.to_vec())))
    }

    /// Histograms with these labels.
    pub(super) fn histograms(&self, name: &str, help: &str, buckets: &[f64], labels: &[&str]) -> HistogramVec {
        self.add(HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets.to_vec()), labels))
    }

    /// A counter of another module. Requests with the same name get the same counter.
    pub(super) fn own_counter(&self, name: &'static str, help: &str) -> Counter {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        own.counters.entry(name).or_insert_with(|| handle(self.counter(name, help))).clone()
    }

    /// A gauge of another module. Requests with the same name get the same gauge.
    pub(super) fn own_gauge(&self, name: &'static str, help: &str) -> Gauge {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        own.gauges.entry(name).or_insert_with(|| gauge_handle(self.gauge(name, help))).clone()
    }

    /// All metrics in Prometheus' text format, sorted by name and labels.
    pub(super) fn text(&self) -> String {
        let text = TextEncoder::new().encode_to_string(&self.families.gather());
        text.expect("a string takes all that is written, and families without samples are not gathered")
    }

    fn add<M: prometheus::core::Collector + Clone + 'static>(&self, family: prometheus::Result<M>) -> M {
        let family = family.expect(NAMED_ONCE);
        self.families.register(Box::new(family.clone())).expect(NAMED_ONCE);
        family
    }
}

/// A handle for other modules.
pub(super) fn handle(counter: IntCounter) -> Counter {
    Counter::from_arc(Arc::new(Counted(counter)))
}

/// A handle of a gauge for other modules.
pub(super) fn gauge_handle(gauge: prometheus::Gauge) -> Gauge {
    Gauge::from_arc(Arc::new(Set(gauge)))
}

/// Sets a counter to a total that is counted elsewhere.
pub(super) fn take_over(counter: &IntCounter, total: u64) {
    counter.reset();
    counter.inc_by(total);
}

struct Counted(IntCounter);

impl CounterFn for Counted {
    fn increment(&self, value: u64) {
        self.0.inc_by(value);
    }

    fn absolute(&self, value: u64) {
        take_over(&self.0, value);
    }
}

struct Set(prometheus::Gauge);

impl GaugeFn for Set {
    fn increment(&self, value: f64) {
        self.0.add(value);
    }

    fn decrement(&self, value: f64) {
        self.0.sub(value);
    }

    fn set(&self, value: f64) {
        self.0.set(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_of_another_module_is_created_once() {
        let registry = Registry::default();
        registry.own_counter("kv_things_total", "Things.").increment(2);
        registry.own_counter("kv_things_total", "Things.").increment(1);
        registry.own_gauge("kv_size", "Size.").set(5.5);
        registry.own_gauge("kv_size", "Size.").decrement(1.0);
        let text = registry.text();
        assert!(text.contains("# HELP kv_things_total Things.\n# TYPE kv_things_total counter\nkv_things_total 3\n"));
        assert!(text.contains("# HELP kv_size Size.\n# TYPE kv_size gauge\nkv_size 4.5\n"), "{text}");
    }
}
