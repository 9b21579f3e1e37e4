//! Process-wide metrics, with the conventional Prometheus names.

use prometheus::{Counter, Gauge, IntCounter};

use super::registry::{Registry, set_counter};
use crate::telemetry::metrics::process_usage;

/// The process-wide metrics, such as CPU time and memory. Holds `None` on systems that don't provide these values.
pub(super) struct ProcessMetrics(Option<ProcessCollectors>);

struct ProcessCollectors {
    cpu_seconds: Counter,
    resident_bytes: Gauge,
    voluntary_switches: IntCounter,
    open_files: Gauge,
    files_max: Gauge,
}

impl ProcessMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        if let Some(seconds) = process_usage::started_unix_seconds() {
            let help = "When the process started, in seconds since 1970.";
            registry.gauge("process_start_time_seconds", help).set(seconds);
        }
        Self(process_usage::of_this_process().map(|_| {
            ProcessCollectors {
                cpu_seconds: registry.float_counter(
                    "process_cpu_seconds_total",
                    "CPU time of the process, in user code and in the kernel.",
                ),
                resident_bytes: registry.gauge("process_resident_memory_bytes", "Resident memory of the process."),
                voluntary_switches: registry
                    .counter("process_voluntary_context_switches_total", "Voluntary context switches of all threads."),
                open_files: registry.gauge("process_open_fds", "Files and connections that the process has open."),
                files_max: registry.gauge("process_max_fds", "Files and connections that the process may have open."),
            }
        }))
    }

    /// Updates the process metrics with current values from the operating system.
    pub(super) fn set(&self) {
        let Some(known) = &self.0 else { return };
        if let Some(usage) = process_usage::of_this_process() {
            known.cpu_seconds.reset();
            known.cpu_seconds.inc_by(usage.cpu_micros as f64 / 1_000_000.0);
            known.resident_bytes.set(usage.resident_bytes as f64);
            set_counter(&known.voluntary_switches, usage.voluntary_switches);
        }
        if let Some((open, max)) = process_usage::files() {
            known.open_files.set(open as f64);
            known.files_max.set(max as f64);
        }
    }
}

/// The name, help text and value of an unlabelled metric. It is a counter if its name ends in `_total`, and otherwise a
/// gauge.
pub(crate) type Sample = (&'static str, &'static str, f64);

/// Renders `samples` and the process metrics in the Prometheus text format, for a process that doesn't run a node.
pub(crate) fn text_with(samples: &[Sample]) -> String {
    let registry = Registry::default();
    for &(name, help, value) in samples {
        if name.ends_with("_total") {
            registry.float_counter(name, help).inc_by(value);
        } else {
            registry.gauge(name, help).set(value);
        }
    }
    ProcessMetrics::new(&registry).set();
    registry.text()
}
