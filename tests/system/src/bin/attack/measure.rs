//! Aggregates the measurement windows of the honest load, and samples the attacked node's resource usage.

use std::{cell::Cell, pin::pin, time::Duration};

use kv_client::load::{Record, Side, Window};
use kv_tests::harness::usage::{self, Usage};
use tokio::time::sleep;

use crate::{
    honest::NewcomerResults,
    report::{Latency, PhaseStats},
};

/// Interval between samples of the attacked process's resource usage.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Accumulated measurements of all the windows in one phase: either without the attack or under it.
#[derive(Debug, Default)]
pub(crate) struct WindowTotals {
    record: Record,
    newcomers: NewcomerResults,
    elapsed: Duration,
    /// CPU time that the attacked node used during the windows.
    cpu: Duration,
    /// The p99 latency of each window in milliseconds, over both puts and gets. The spread shows how noisy the machine
    /// is.
    rounds_ms: Vec<f64>,
    /// Number of calls that were due but not yet started when their window ended.
    waiting: u64,
}

impl WindowTotals {
    pub(crate) fn add(&mut self, window: Window, newcomers: NewcomerResults, cpu: Duration) {
        let mut both = Side::default();
        for (all, one) in [(&mut self.record.puts, &window.record.puts), (&mut self.record.gets, &window.record.gets)] {
            all.latency.add(&one.latency).expect("all have the same bounds");
            both.latency.add(&one.latency).expect("all have the same bounds");
            all.found += one.found;
        }
        for (name, count) in window.record.errors {
            *self.record.errors.entry(name).or_default() += count;
        }
        self.newcomers.latencies.extend(newcomers.latencies);
        self.newcomers.failed.extend(newcomers.failed);
        self.elapsed += window.elapsed;
        self.cpu += cpu;
        self.waiting += window.waiting;
        self.rounds_ms.push(both.latency.value_at_quantile(0.99) as f64 / 1e3);
    }

    /// Computes the summary statistics of the accumulated windows.
    pub(crate) fn stats(&self) -> PhaseStats {
        let puts = &self.record.puts;
        let gets = &self.record.gets;
        let mut newcomers = self.newcomers.latencies.clone();
        newcomers.sort_unstable();
        let ms = |took: Option<&Duration>| took.map_or(0.0, |took| took.as_secs_f64() * 1e3);
        PhaseStats {
            operations: self.record.operations(),
            errors: self.record.errors.clone(),
            not_found: gets.latency.len() - gets.found,
            waiting: self.waiting,
            put: latency(puts),
            get: latency(gets),
            rounds_p99_ms: self.rounds_ms.clone(),
            newcomers: newcomers.len() as u64,
            newcomers_failed: self.newcomers.failed.clone(),
            newcomer_p50_ms: ms(newcomers.get(newcomers.len() / 2)),
            newcomer_worst_ms: ms(newcomers.last()),
            node_cores: self.cpu.as_secs_f64() / self.elapsed.as_secs_f64().max(1e-9),
        }
    }
}

fn latency(side: &Side) -> Latency {
    let ms = |quantile| side.latency.value_at_quantile(quantile) as f64 / 1e3;
    Latency { p50_ms: ms(0.5), p99_ms: ms(0.99), worst_ms: side.latency.max() as f64 / 1e3 }
}

/// Tracks the peak memory usage and open file count of a process.
#[derive(Debug, Default)]
pub(crate) struct Peak {
    peak: Cell<Usage>,
}

impl Peak {
    pub(crate) fn peak(&self) -> Usage {
        self.peak.get()
    }

    /// Samples the resource usage of `process`, updates the peak, and returns the sample.
    pub(crate) fn sample(&self, process: u32) -> Result<Usage, String> {
        let usage = usage::usage(process)?;
        let most = self.peak.get();
        self.peak.set(Usage {
            resident_bytes: most.resident_bytes.max(usage.resident_bytes),
            files: most.files.max(usage.files),
            cpu: usage.cpu,
        });
        Ok(usage)
    }

    /// Runs the future `what` to completion, while periodically sampling the resource usage of `process`.
    pub(crate) async fn during<F: Future>(&self, process: u32, what: F) -> Result<F::Output, String> {
        let mut what = pin!(what);
        loop {
            tokio::select! {
                done = &mut what => return Ok(done),
                () = sleep(SAMPLE_INTERVAL) => { self.sample(process)?; }
            }
        }
    }
}
