//! Runs seeds one after the other, or on several threads at once. In both cases the results are reported in the order
//! of the seeds.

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

/// A finished run.
pub(crate) struct FinishedRun {
    pub(crate) report: Report,
    pub(crate) history: History,
    /// The CPU seconds that it took.
    pub(crate) seconds: f64,
}

/// The most finished runs that wait for the report of an earlier one.
const BUFFERED_RESULTS_MAX: usize = 16;

/// Runs the plans that `plans` returns for the numbers from 0 on, until it returns none or `take` returns false. `take`
/// gets the results in the order of the numbers. With one job everything happens on this thread, with a trace from
/// `trace`; otherwise there are no traces.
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
        let (tell, ended) = mpsc::sync_channel(BUFFERED_RESULTS_MAX);
        for _ in 0..jobs {
            let tell = tell.clone();
            let next = &next;
            let stop = &stop;
            let plans = &plans;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(plan) = plans(number) else { return };
                    if tell.send((number, run_one(plan, Trace::new(None)))).is_err() {
                        return;
                    }
                }
            });
        }

        // The loop below ends only when all senders are gone, this one included.
        drop(tell);

        // Runs end in any order, so each result waits here until those with lower numbers are taken.
        let mut waiting = BTreeMap::new();
        let mut turn = 0;
        for (number, run) in ended {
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

/// Runs a plan on this thread.
pub(crate) fn run_one(plan: Plan, trace: Trace) -> FinishedRun {
    let before = thread_seconds();
    let (report, history) = run(plan, trace);
    FinishedRun { report, history, seconds: thread_seconds() - before }
}

/// The CPU time of this process, in seconds.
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
