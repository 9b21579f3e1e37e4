//! Watches a running load: first until its cost has levelled out, then second by second for the measured window.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use kv_bench::results::{
    CPU, DISK, DRIFT, ERRORS, KEYS, LEVELLED, LONGEST, MEMORY, P50, P99, P99_TIMELINE, P999, PER_SECOND, RATE_TIMELINE,
    READ, SECONDS, WARM_UP, WRITTEN,
};
use kv_client::load::{Load, Plan, Side};
use tokio::time::{Instant, sleep_until};

use super::files::{Listing, Work};
use crate::{
    measure::Usage,
    systems::{NODES, System},
};

/// The warm-up consists of spans, of which so many would fill the measured window.
const SPANS_OF_A_WINDOW: f64 = 6.0;
/// The warm-up ends after so many spans, even if the cost still changes.
const WARM_UP_SPANS_MAX: u32 = 3;
/// The cost has levelled out when two successive spans differ by at most this share.
const LEVEL_TOLERANCE: f64 = 0.1;
const MIB: f64 = 1_048_576.0;

/// The results of a load by name. Only a timeline has several values.
pub(super) type Figures = BTreeMap<&'static str, Vec<f64>>;

/// One second of a window.
struct Sample {
    secs: f64,
    operations: u64,
    puts: u64,
    failures: u64,
    p99_ms: f64,
    used: Usage,
    disk_bytes: u64,
}

/// Lets the load run until the CPU of an operation stops changing.
pub(super) async fn level_out(system: &System, load: &Load, window_secs: usize) -> Result<Figures, String> {
    let span = Duration::from_secs_f64(window_secs as f64 / SPANS_OF_A_WINDOW);
    let mut spans = 0;
    let mut last_cost = f64::INFINITY;
    let mut is_level = false;
    while !is_level && spans < WARM_UP_SPANS_MAX {
        let before = Usage::of(&system.processes())?;
        let operations = load.window(span).await.operations();
        let cost = Usage::of(&system.processes())?.since(&before).cpu.as_secs_f64() / operations as f64;

        is_level = (cost / last_cost - 1.0).abs() <= LEVEL_TOLERANCE;
        last_cost = cost;
        spans += 1;
    }
    Ok([(WARM_UP, vec![(span * spans).as_secs_f64()]), (LEVELLED, vec![f64::from(is_level)])].into())
}

/// Measures the load until a whole cycle of merges has passed, but within these numbers of seconds.
pub(super) async fn measure(
    system: &System,
    load: &Load,
    plan: &Plan,
    secs: RangeInclusive<usize>,
) -> Result<Figures, String> {
    let mut samples = Vec::new();
    let mut latency = Side::default().latency;
    let mut work = Work::default();
    let mut files = Listing::of(&system.first_directory).await?;
    let mut usage = Usage::of(&system.processes())?;
    let mut began = load.begin();

    for second in 1..=*secs.end() {
        sleep_until(Instant::from_std(began) + Duration::from_secs(1)).await;
        let window = load.end(began);
        began += window.elapsed;
        let usage_now = Usage::of(&system.processes())?;
        let files_now = Listing::of(&system.first_directory).await?;

        let record = window.record;
        for (name, count) in &record.errors {
            eprintln!("{count} operations have failed: {name}");
        }

        // A second without any answer has no latencies, but its callers have waited throughout.
        let both = record.puts.latency.clone() + &record.gets.latency;
        let p99_micros = if both.is_empty() { 1_000_000 } else { both.value_at_quantile(0.99) };
        samples.push(Sample {
            secs: window.elapsed.as_secs_f64(),
            operations: record.operations(),
            puts: record.puts.latency.len(),
            failures: record.failures(),
            p99_ms: p99_micros as f64 / 1e3,
            used: usage_now.since(&usage),
            disk_bytes: files_now.bytes,
        });

        latency += both;
        work.add(&files, &files_now);
        files = files_now;
        usage = usage_now;

        let puts: u64 = samples.iter().map(|sample| sample.puts).sum();
        if second >= *secs.start() && work.is_whole_cycle(system.kind, puts as f64 / plan.keys.count as f64) {
            break;
        }
    }

    if latency.is_empty() {
        return Err("no operation has succeeded".to_owned());
    }
    let mut figures = summary(&samples, plan);
    for (name, share) in [(P50, 0.5), (P99, 0.99), (P999, 0.999), (LONGEST, 1.0)] {
        figures.insert(name, vec![latency.value_at_quantile(share) as f64 / 1e3]);
    }
    figures.extend(work.counts(system.kind).into_iter().map(|(name, count)| (name, vec![count as f64])));
    Ok(figures)
}

/// The rates and costs of a window.
fn summary(samples: &[Sample], plan: &Plan) -> Figures {
    let sum = |of: fn(&Sample) -> u64| samples.iter().map(of).sum::<u64>() as f64;
    let peak = |of: fn(&Sample) -> u64| samples.iter().map(of).max().unwrap_or(0) as f64;
    let secs: f64 = samples.iter().map(|sample| sample.secs).sum();
    let stored_bytes = sum(|sample| sample.puts) * (NODES * (plan.keys.bytes + plan.value_bytes)) as f64;
    let (first_half, second_half) = samples.split_at(samples.len() / 2);

    let totals = [
        (KEYS, plan.keys.count as f64),
        (SECONDS, secs),
        (PER_SECOND, sum(|sample| sample.operations) / secs),
        (ERRORS, sum(|sample| sample.failures)),
        (CPU, cpu_micros(samples)),
        (DRIFT, cpu_micros(second_half) / cpu_micros(first_half)),
        (READ, sum(|sample| sample.used.read_bytes) / stored_bytes),
        (WRITTEN, sum(|sample| sample.used.written_bytes) / stored_bytes),
        (MEMORY, peak(|sample| sample.used.resident_bytes) / NODES as f64 / MIB),
        (DISK, peak(|sample| sample.disk_bytes) / MIB),
    ];

    // A load of gets stores no bytes, and a window of one second has no halves.
    let defined = totals.into_iter().filter(|(_, value)| value.is_finite());
    let mut figures: Figures = defined.map(|(name, value)| (name, vec![value])).collect();
    figures
        .insert(RATE_TIMELINE, samples.iter().map(|sample| (sample.operations as f64 / sample.secs).round()).collect());
    figures.insert(P99_TIMELINE, samples.iter().map(|sample| sample.p99_ms).collect());
    figures
}

/// The servers' CPU for one operation.
fn cpu_micros(samples: &[Sample]) -> f64 {
    let cpu: Duration = samples.iter().map(|sample| sample.used.cpu).sum();
    cpu.as_secs_f64() * 1e6 / samples.iter().map(|sample| sample.operations).sum::<u64>() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(operations: u64, puts: u64) -> Sample {
        let used = Usage { cpu: Duration::from_secs(1), written_bytes: 696_000, ..Usage::default() };
        Sample { secs: 1.0, operations, puts, failures: 0, p99_ms: 1.0, used, disk_bytes: 0 }
    }

    #[test]
    fn costs_are_those_of_the_whole_window() {
        let figures = summary(&[sample(4_000, 1_000), sample(1_000, 1_000)], &Plan::default());

        assert_eq!(figures[PER_SECOND], [2_500.0]);
        assert_eq!(figures[CPU], [400.0]);
        assert_eq!(figures[DRIFT], [4.0]);
        assert_eq!(figures[WRITTEN], [2.0], "each of three replicas stores 116 bytes for a put");
    }

    #[test]
    fn undefined_figures_are_left_out() {
        let figures = summary(&[sample(1_000, 0)], &Plan::default());

        assert!(!figures.contains_key(WRITTEN));
        assert!(!figures.contains_key(DRIFT));
    }
}
