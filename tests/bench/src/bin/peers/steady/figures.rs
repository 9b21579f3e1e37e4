//! The raw measurements from a system's turn in a benchmark round, and the metrics derived from all of its turns for
//! one workload.

use std::{collections::BTreeMap, time::Duration};

use kv_bench::results::{
    BUSY_AFTER, BUSY_CORES, CHECKPOINT_BYTES, CLIENT_CPU, CPU, DEVICE_BYTES, DISK, ERRORS, FILE_READS, KEYS, LONGEST,
    MAJOR_COMPACTIONS, MEAN_CPU, MEMORY, OPERATIONS, P50, P99, P99_TIMELINE, P999, PER_SECOND, RATE_TIMELINE, READ,
    SECONDS, SYNCS, WRITTEN,
};
use kv_client::load::{Plan, Side, Window};

use super::counters::Counters;
use crate::{measure::Usage, systems::NODES};

const MIB: f64 = 1_048_576.0;

/// The measurements of one system in one benchmark round.
///
/// Throughput and latencies cover only the timed window. Operation counts and resource usage also include the
/// operations that ran just before and after it.
#[derive(Debug, Default)]
pub(super) struct Turn {
    pub(super) window: Duration,
    /// Combined latency histogram of the puts and gets that completed in the measurement window.
    pub(super) answered: Side,
    pub(super) rate_timeline: Vec<f64>,
    pub(super) p99_timeline: Vec<f64>,

    pub(super) operations: u64,
    pub(super) puts: u64,
    pub(super) failures: BTreeMap<String, u64>,
    pub(super) client_cpu: Duration,

    pub(super) busy_after: Duration,
    pub(super) used: Usage,
    pub(super) counted: Counters,
    pub(super) disk_bytes: u64,
    pub(super) base_merges: usize,
}

impl Turn {
    /// Adds the operations in `span` to the operation counts, without recording their latencies. The counts are used to
    /// compute resource usage per operation.
    pub(super) fn count(&mut self, span: &Window) {
        self.operations += span.operations();
        self.puts += span.record.puts.latency.len();
    }

    /// Records the operations, throughput and latencies of one second of the measurement window.
    pub(super) fn add_second(&mut self, second: &Window) {
        self.count(second);
        self.window += second.elapsed;
        self.rate_timeline.push(second.per_second().round());

        // A second without any response has no latency samples. The clients were waiting throughout, so report a full
        // second.
        let both = second.record.puts.latency.clone() + &second.record.gets.latency;
        self.p99_timeline.push(if both.is_empty() { 1e3 } else { both.value_at_quantile(0.99) as f64 / 1e3 });
        self.answered.latency += both;
    }

    pub(super) fn per_second(&self) -> f64 {
        self.answered.latency.len() as f64 / self.window.as_secs_f64()
    }

    /// Returns the servers' CPU time per operation, in microseconds.
    pub(super) fn cpu_micros(&self) -> f64 {
        self.used.cpu.as_secs_f64() * 1e6 / self.operations as f64
    }

    fn busy_cores(&self) -> f64 {
        (self.used.cpu + self.client_cpu).as_secs_f64() / self.operations as f64 * self.per_second()
    }

    fn latency_ms(&self, share: f64) -> f64 {
        if self.answered.latency.is_empty() {
            return self.window.as_secs_f64() * 1e3;
        }
        self.answered.latency.value_at_quantile(share) as f64 / 1e3
    }
}

/// Computes one system's metrics, keyed by name, from its measurements in each benchmark round (`turns`).
///
/// Some metrics have one value per round. Others depend heavily on infrequent compactions, and have a single value that
/// covers all rounds.
pub(super) fn of(turns: &[Turn], plan: &Plan) -> BTreeMap<&'static str, Vec<f64>> {
    let each = |of: fn(&Turn) -> f64| turns.iter().map(of).collect::<Vec<_>>();
    let mut figures = BTreeMap::from([
        (SECONDS, each(|turn| turn.window.as_secs_f64())),
        (BUSY_AFTER, each(|turn| turn.busy_after.as_secs_f64())),
        (PER_SECOND, each(Turn::per_second)),
        (CPU, each(Turn::cpu_micros)),
        (CLIENT_CPU, each(|turn| turn.client_cpu.as_secs_f64() * 1e6 / turn.operations as f64)),
        (BUSY_CORES, each(Turn::busy_cores)),
        (P50, each(|turn| turn.latency_ms(0.5))),
        (P99, each(|turn| turn.latency_ms(0.99))),
        (P999, each(|turn| turn.latency_ms(0.999))),
        (LONGEST, each(|turn| turn.latency_ms(1.0))),
        (RATE_TIMELINE, turns.iter().flat_map(|turn| turn.rate_timeline.clone()).collect()),
        (P99_TIMELINE, turns.iter().flat_map(|turn| turn.p99_timeline.clone()).collect()),
    ]);

    let sum = |of: fn(&Turn) -> f64| turns.iter().map(of).sum::<f64>();
    let peak = |of: fn(&Turn) -> u64| turns.iter().map(of).max().unwrap_or(0) as f64;
    let operations = sum(|turn| turn.operations as f64);
    let stored_records = sum(|turn| turn.puts as f64) * NODES as f64;
    let stored_bytes = stored_records * (plan.keys.bytes + plan.value_bytes) as f64;
    let totals = [
        (KEYS, plan.keys.count as f64),
        (OPERATIONS, operations),
        (ERRORS, sum(|turn| turn.failures.values().sum::<u64>() as f64)),
        (MEAN_CPU, sum(|turn| turn.used.cpu.as_secs_f64()) * 1e6 / operations),
        (SYNCS, sum(|turn| turn.counted.log_syncs) / operations),
        (FILE_READS, sum(|turn| turn.counted.file_reads) / operations),
        (DEVICE_BYTES, sum(|turn| turn.used.device_bytes as f64) / operations),
        (CHECKPOINT_BYTES, sum(|turn| turn.counted.checkpoint_bytes) / stored_records),
        (READ, sum(|turn| turn.used.read_bytes as f64) / stored_bytes),
        (WRITTEN, sum(|turn| turn.used.written_bytes as f64) / stored_bytes),
        (MAJOR_COMPACTIONS, sum(|turn| turn.base_merges as f64)),
        (MEMORY, peak(|turn| turn.used.resident_bytes) / NODES as f64 / MIB),
        (DISK, peak(|turn| turn.disk_bytes) / MIB),
    ];

    // Omit undefined metrics: a read-only workload stores no bytes, and not every system exports every counter.
    let defined = totals.into_iter().filter(|(_, value)| value.is_finite());
    figures.extend(defined.map(|(name, value)| (name, vec![value])));
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turn(puts: u64, cpu_secs: u64, checkpoint_bytes: f64) -> Turn {
        let used = Usage { cpu: Duration::from_secs(cpu_secs), written_bytes: 696_000, ..Usage::default() };
        let counted = Counters { log_syncs: f64::NAN, file_reads: 0.0, checkpoint_bytes };
        Turn { operations: 2_000, puts, used, counted, ..Turn::default() }
    }

    #[test]
    fn a_compaction_in_one_round_counts_in_the_totals() {
        let figures = of(&[turn(1_000, 1, 0.0), turn(1_000, 4, 900_000.0), turn(1_000, 1, 0.0)], &Plan::default());

        assert_eq!(figures[CPU], [500.0, 2_000.0, 500.0]);
        assert_eq!(figures[MEAN_CPU], [1_000.0]);
        assert_eq!(figures[CHECKPOINT_BYTES], [100.0]);
        assert_eq!(figures[WRITTEN], [2.0], "each of three replicas stores 116 bytes for a put");
    }

    #[test]
    fn undefined_figures_are_left_out() {
        let figures = of(&[turn(0, 1, 0.0)], &Plan::default());

        assert!(!figures.contains_key(WRITTEN));
        assert!(!figures.contains_key(SYNCS));
    }
}
