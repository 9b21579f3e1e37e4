//! `bench`: runs a mix of puts and gets, at a fixed concurrency or a fixed rate, and reports throughput, latency and
//! resource usage.
//!
//! The load is generated on a single thread, so that the client's CPU time can be reported alongside the servers'.
//! *Caveat*: a closed loop sends fewer operations to a slow cluster, so its latencies omit the operations that would
//! have had to wait (coordinated omission). `--rate` includes them.

mod failures;
pub(crate) mod options;
mod progress;
mod remove;
mod report;
mod usage;

use std::time::{Duration, Instant};

use kv_client::{
    Durability,
    load::{self, Kv, Load, Plan, Window},
};

pub(crate) use options::Options;

use crate::{
    options::Common,
    output::{Output, exit::Exit},
};
use failures::Failures;
use progress::{Progress, UPDATE_INTERVAL};
use usage::{Usage, UsageSample};

/// The results and resource usage of one benchmark measurement window.
#[derive(Debug)]
struct Measurement {
    window: Window,
    usage: Usage,
}

/// What a benchmark run leaves behind: the keys that it wrote and the operations that failed. The keys must be cleaned
/// up and the failures reported even if the measurement fails.
#[derive(Debug, Default)]
struct Effects {
    /// Number of keys that the benchmark may have written, and that `--remove` must delete.
    keys_used: u64,
    failures: Failures,
}

/// Runs the benchmark and prints the report. Ctrl-C stops the run early, and the report then covers the operations
/// completed so far.
pub(crate) async fn run(common: &Common, options: Options, output: &Output) -> Result<(), Exit> {
    let plan = options.plan();
    plan.keys.check().map_err(Exit::Usage)?;
    let targets = targets(common, &options).await?;

    let mut effects = Effects::default();
    let measured = measure(&options, &targets, &plan, &mut effects).await;
    let removed = if options.remove { remove::keys(&targets, &plan, effects.keys_used).await } else { Ok(()) };

    let succeeded = measured.and_then(|(measured, last)| {
        report::write(&options, common, &measured, &effects.failures, &last.status, output)?;
        Ok(measured.iter().map(|one| one.window.operations()).sum::<u64>())
    });
    effects.failures.warn();

    // Scripts run timed benchmarks through outages and against limits, where failures are part of the result. They are
    // an error only with `--count`, which asks for a specific amount of work, or if no operation succeeded, in which
    // case nothing was measured.
    let tolerates_failures = succeeded? > 0 && options.count.is_none();
    removed?;
    if tolerates_failures { Ok(()) } else { effects.failures.check() }
}

/// Runs the benchmark, and returns its measurements and the final sample of resource usage. Records the number of keys
/// used and any failed operations in `effects`.
async fn measure(
    options: &Options,
    targets: &[Kv],
    plan: &Plan,
    effects: &mut Effects,
) -> Result<(Vec<Measurement>, UsageSample), Exit> {
    if options.fill {
        effects.keys_used = plan.keys.count;
        let filled = load::fill(targets, plan).await;
        filled.map_err(|name| Exit::Failure(format!("the keys could not all be written: {name}")))?;
    }
    let before = UsageSample::take(&targets[0].client).await?;
    let mut load = Load::start(targets.to_vec(), plan.clone()).map_err(Exit::Usage)?;
    let measured = match options.count {
        Some(count) => measure_fixed_count(&targets[0], &mut load, before, count).await,
        None => repeat(&targets[0], &mut load, options).await,
    };
    load.until_stopped().await;
    effects.keys_used = load.keys_used().max(effects.keys_used);
    effects.failures = Failures(load.failures());
    measured
}

/// Connects one benchmark client for each connection requested with `--connections`.
async fn targets(common: &Common, options: &Options) -> Result<Vec<Kv>, Exit> {
    let mut targets = Vec::new();
    for _ in 0..options.connections {
        let durability = options.is_async.then_some(Durability::Async);
        targets.push(Kv { client: common.connect().await?, consistency: options.consistency, durability });
    }
    Ok(targets)
}

/// Runs a fixed number of operations (`--count`) as a single measurement.
async fn measure_fixed_count(
    target: &Kv,
    load: &mut Load,
    before: UsageSample,
    count: u64,
) -> Result<(Vec<Measurement>, UsageSample), Exit> {
    let progress = Progress::of_operations(count);
    progress.phase("measuring".to_owned());
    let began = load.begin();
    let mut interrupt = std::pin::pin!(crate::signals::ctrl_c());
    loop {
        tokio::select! {
            () = load.until_counted() => break,
            _interrupted = &mut interrupt => break,
            () = tokio::time::sleep(UPDATE_INTERVAL) => {}
        }
        progress.show(began.elapsed(), load);
    }
    let window = load.end(began);
    load.until_stopped().await;
    progress.clear();
    let after = UsageSample::take(&target.client).await?;
    Ok((vec![Measurement { window, usage: Usage::between(&before, &after) }], after))
}

/// Warms up, then takes `--repeat` consecutive measurements under the same load.
async fn repeat(target: &Kv, load: &mut Load, options: &Options) -> Result<(Vec<Measurement>, UsageSample), Exit> {
    let warming = Progress::of_time(options.warm_up);
    warming.phase("warming up".to_owned());
    let (_, uninterrupted) = measure_window(load, options.warm_up, &warming).await;
    warming.clear();
    if !uninterrupted {
        return Err(Exit::Failure("interrupted before anything was measured".to_owned()));
    }

    let mut before = UsageSample::take(&target.client).await?;
    let mut measured = Vec::new();
    let progress = Progress::of_time(options.duration);
    for number in 1..=options.repeat {
        progress.phase(format!("measuring {number}/{}", options.repeat));
        let (window, uninterrupted) = measure_window(load, options.duration, &progress).await;
        let after = UsageSample::take(&target.client).await?;
        measured.push(Measurement { window, usage: Usage::between(&before, &after) });
        before = after;
        if !uninterrupted {
            break;
        }
    }

    progress.clear();
    load.until_stopped().await;
    Ok((measured, before))
}

/// Measures the running benchmark for `length`. Returns the results, and whether the measurement ran to completion
/// without being interrupted by Ctrl-C.
async fn measure_window(load: &Load, length: Duration, progress: &Progress) -> (Window, bool) {
    let began = load.begin();
    let until = began + length;
    let mut interrupt = std::pin::pin!(crate::signals::ctrl_c());
    while Instant::now() < until {
        tokio::select! {
            _interrupted = &mut interrupt => return (load.end(began), false),
            () = tokio::time::sleep(UPDATE_INTERVAL.min(until.saturating_duration_since(Instant::now()))) => {}
        }
        progress.show(began.elapsed(), load);
    }
    (load.end(began), true)
}
