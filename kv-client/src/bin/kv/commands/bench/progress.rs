//! Shows a progress bar while a benchmark runs. Nothing is shown if standard error is not a terminal.

use std::time::Duration;

use indicatif::ProgressBar;
use kv_client::load::Load;

use crate::output::progress::style;

/// Interval between updates of the benchmark's progress bar.
pub(super) const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// The progress bar of a running benchmark.
#[derive(Debug)]
pub(super) struct Progress {
    bar: ProgressBar,
    is_time: bool,
}

impl Progress {
    /// Creates a progress bar for a measurement that runs for `length`.
    pub(super) fn of_time(length: Duration) -> Self {
        Self { bar: bar(u64::try_from(length.as_millis()).unwrap_or(u64::MAX)), is_time: true }
    }

    /// Creates a progress bar for a measurement of `count` operations.
    pub(super) fn of_operations(count: u64) -> Self {
        Self { bar: bar(count), is_time: false }
    }

    /// Labels the progress bar with a new phase, and resets its position to zero.
    pub(super) fn phase(&self, phase: String) {
        self.bar.set_prefix(phase);
        self.bar.set_position(0);
    }

    /// Updates the progress bar with the current position, throughput, p99 latency and error count.
    pub(super) fn show(&self, elapsed: Duration, load: &Load) {
        let (operations, failures, p99) = load.look(|record| {
            let p99 = [&record.puts, &record.gets].map(|side| side.latency.value_at_quantile(0.99)).into_iter().max();
            (record.operations(), record.failures(), p99.unwrap_or(0))
        });
        let position = if self.is_time { elapsed.as_millis() as u64 } else { operations + failures };
        self.bar.set_position(position);
        let rate = operations as f64 / elapsed.as_secs_f64().max(1e-9);
        self.bar.set_message(format!("{rate:.0} per second, p99 {:.2} ms, errors {failures}", p99 as f64 / 1e3));
    }

    /// Removes the progress bar from the terminal.
    pub(super) fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

fn bar(length: u64) -> ProgressBar {
    ProgressBar::new(length).with_style(style("{prefix} [{bar:30}] {msg}"))
}
