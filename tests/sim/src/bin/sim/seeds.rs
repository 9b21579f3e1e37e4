//! Runs seeds sequentially or on several threads in parallel. Either way, results are reported in seed order.

use std::{
    collections::BTreeMap,
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
};

use kv_judge::history::History;
use kv_sim::simulator::{
    plan::Plan,
    report::{Report, trace::Trace},
    run,
};

/// The report and client history of a finished simulation run.
pub(crate) struct FinishedRun {
    pub(crate) report: Report,
    pub(crate) history: History,
    /// The CPU time that the run took, in seconds.
    pub(crate) seconds: f64,
}

/// Capacity of the channel that carries finished runs from the worker threads to the reporting thread.
const BUFFERED_RESULTS_MAX: usize = 16;

/// Runs the simulation plans `plans(0)`, `plans(1)` and so on, on `jobs` threads, and passes the results to `take` in
/// that order. Stops when `plans` returns `None` or `take` returns `false`.
///
/// If `jobs` is 1, everything runs on the current thread, and `trace` is called to create each run's trace. With more
/// threads, tracing is disabled.
pub(crate) fn run_each(
    jobs: usize,
    plans: impl Fn(u64) -> Option<Plan> + Sync,
    trace: impl Fn() -> Trace,
    mut take: impl FnMut(FinishedRun) -> bool,
) {
    if jobs <= 1 {
        (0..).map_while(&plans).all(|plan| take(run_one(plan, trace())));
        return;
    }

    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::sync_channel(BUFFERED_RESULTS_MAX);
        for _ in 0..jobs {
            let sender = sender.clone();
            let next = &next;
            let stop = &stop;
            let plans = &plans;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(plan) = plans(number) else { return };
                    if sender.send((number, run_one(plan, Trace::new(None)))).is_err() {
                        return;
                    }
                }
            });
        }

        // The loop below only finishes once all senders are dropped, including this one.
        drop(sender);

        // Runs finish in any order, so each result is buffered here until all earlier ones were passed to `take`.
        let mut waiting = BTreeMap::new();
        let mut turn = 0;
        for (number, run) in receiver {
            waiting.insert(number, run);
            while let Some(run) = waiting.remove(&turn) {
                turn += 1;
                if !take(run) {
                    stop.store(true, Ordering::Relaxed);
                    return;
                }
            }
        }
    });
}

/// Runs a simulation plan on the current thread and measures its CPU time.
pub(crate) fn run_one(plan: Plan, trace: Trace) -> FinishedRun {
    let before = thread_seconds();
    let (report, history) = run(plan, trace);
    FinishedRun { report, history, seconds: thread_seconds() - before }
}

/// Returns the CPU time used by this process, in seconds.
pub(crate) fn cpu_seconds() -> f64 {
    seconds(rustix::time::ClockId::ProcessCPUTime)
}

fn thread_seconds() -> f64 {
    seconds(rustix::time::ClockId::ThreadCPUTime)
}

fn seconds(clock: rustix::time::ClockId) -> f64 {
    let used = rustix::time::clock_gettime(clock);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}
