//! The metrics registry of one node. Each metric is registered once with its help text, and every scrape lists the
//! metrics in the same order.

use std::{collections::BTreeMap, sync::Mutex};

use kv_core::types::NodeId;
use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, TextEncoder,
    proto::{LabelPair, MetricFamily},
};

use crate::support::locks::lock;

/// A node's Prometheus registry, with helpers to create and register metrics.
#[derive(Default)]
pub(super) struct Registry {
    families: prometheus::Registry,
    /// The metrics owned by other modules, cached by name because they may be requested more than once.
    custom: Mutex<CustomMetrics>,
}

#[derive(Default)]
struct CustomMetrics {
    counters: BTreeMap<&'static str, IntCounter>,
    gauges: BTreeMap<&'static str, Gauge>,
}

const NAMED_ONCE: &str = "names and labels are constants, and each family is made once";

impl Registry {
    /// Registers and returns a counter without labels.
    pub(super) fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.add(IntCounter::new(name, help))
    }

    /// Registers and returns a family of counters with the given labels.
    pub(super) fn counters(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.add(IntCounterVec::new(Opts::new(name, help), labels))
    }

    /// Registers and returns a floating-point counter.
    pub(super) fn float_counter(&self, name: &str, help: &str) -> prometheus::Counter {
        self.add(prometheus::Counter::new(name, help))
    }

    /// Registers and returns a gauge without labels.
    pub(super) fn gauge(&self, name: &str, help: &str) -> Gauge {
        self.add(Gauge::new(name, help))
    }

    /// Registers and returns a family of gauges with the given labels.
    pub(super) fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.add(GaugeVec::new(Opts::new(name, help), labels))
    }

    /// Registers and returns a histogram without labels.
    pub(super) fn histogram(&self, name: &str, help: &str, buckets: &[f64]) -> Histogram {
        self.add(Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets.to_vec())))
    }

    /// Registers and returns a family of histograms with the given labels.
    pub(super) fn histograms(&self, name: &str, help: &str, buckets: &[f64], labels: &[&str]) -> HistogramVec {
        self.add(HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets.to_vec()), labels))
    }

    /// Returns the counter `name` for use by another module, registering it on first use. Later calls return the same
    /// counter.
    pub(super) fn custom_counter(&self, name: &'static str, help: &str) -> IntCounter {
        let mut own = lock(&self.custom);
        own.counters.entry(name).or_insert_with(|| self.counter(name, help)).clone()
    }

    /// Returns the gauge `name` for use by another module, registering it on first use. Later calls return the same
    /// gauge.
    pub(super) fn custom_gauge(&self, name: &'static str, help: &str) -> Gauge {
        let mut own = lock(&self.custom);
        own.gauges.entry(name).or_insert_with(|| self.gauge(name, help)).clone()
    }

    /// Collects all metrics, sorted by name and labels.
    pub(super) fn gather(&self) -> Vec<MetricFamily> {
        self.families.gather()
    }

    /// Renders all metrics in the Prometheus text format.
    pub(super) fn text(&self) -> String {
        text(&self.gather())
    }

    fn add<M: prometheus::core::Collector + Clone + 'static>(&self, family: prometheus::Result<M>) -> M {
        let family = family.expect(NAMED_ONCE);
        self.families.register(Box::new(family.clone())).expect(NAMED_ONCE);
        family
    }
}

/// Renders the metrics of all nodes in a process in the Prometheus text format. Each sample gets a `member` label with
/// its node's id, except for process metrics, which appear only once.
pub(crate) fn text_of_members(members: impl Iterator<Item = (NodeId, Vec<MetricFamily>)>) -> String {
    let mut all = BTreeMap::<String, MetricFamily>::new();
    for (member, families) in members {
        let mut label = LabelPair::default();
        label.set_name("member".to_owned());
        label.set_value(member.to_string());
        for mut family in families {
            let mut samples = if family.name().starts_with("process_") { Vec::new() } else { family.take_metric() };
            for sample in &mut samples {
                sample.set_label([sample.get_label(), std::slice::from_ref(&label)].concat());
            }
            all.entry(family.name().to_owned()).or_insert(family).mut_metric().extend(samples);
        }
    }
    text(&Vec::from_iter(all.into_values()))
}

fn text(families: &[MetricFamily]) -> String {
    let text = TextEncoder::new().encode_to_string(families);
    text.expect("a string takes all that is written, and families without samples are not gathered")
}

/// Sets a counter to a total that is maintained elsewhere.
pub(super) fn set_counter(counter: &IntCounter, total: u64) {
    counter.reset();
    counter.inc_by(total);
}

/// Cumulative histogram buckets: each upper bound with the number of observations at or below it.
pub(crate) type Buckets = Vec<(f64, u64)>;

/// Sums histograms that all have the given `bounds` into cumulative buckets, including a final `+Inf` bucket.
pub(super) fn sum_of<'a>(bounds: &[f64], histograms: impl IntoIterator<Item = &'a Histogram>) -> Buckets {
    let mut sum: Buckets = bounds.iter().chain(&[f64::INFINITY]).map(|bound| (*bound, 0)).collect();
    for metric in histograms.into_iter().filter(|it| it.get_sample_count() > 0).map(prometheus::core::Metric::metric) {
        let histogram = metric.get_histogram();
        let counts =
            histogram.get_bucket().iter().map(|it| it.cumulative_count()).chain([histogram.get_sample_count()]);
        sum.iter_mut().zip(counts).for_each(|((_, all), count)| *all += count);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_of_another_module_is_created_once() {
        let registry = Registry::default();
        registry.custom_counter("kv_things_total", "Things.").inc_by(2);
        registry.custom_counter("kv_things_total", "Things.").inc();
        registry.custom_gauge("kv_size", "Size.").set(5.5);
        registry.custom_gauge("kv_size", "Size.").dec();
        let text = registry.text();
        assert!(text.contains("# HELP kv_things_total Things.\n# TYPE kv_things_total counter\nkv_things_total 3\n"));
        assert!(text.contains("# HELP kv_size Size.\n# TYPE kv_size gauge\nkv_size 4.5\n"), "{text}");
    }
}
