//! Graceful shutdowns, in which an operator requests that a node stop, as a supervisor would.
//!
//! The node transfers its leaderships away. Its process exits once the node leads no shard and has no async write or
//! transaction left to finish, or after a timeout of a few seconds, and is restarted later.
//!
//! *Never produced here*: a process that exits without a request while its WAL is being written (that is a kill).

use fastrand::Rng;
use kv_core::io::Input;

use crate::simulator::{
    plan::Plan,
    world::{Event, World},
};

/// Interval between checks of whether a stopping node is ready to exit, in microseconds.
const POLL_MICROS: u64 = 20_000;
/// Timeout for a graceful shutdown, in microseconds. A node that can't transfer its leaderships in this time is stopped
/// anyway.
const STOP_MICROS_MAX: u64 = 5_000_000;

/// A scheduled step in a node's graceful shutdown.
#[derive(Debug)]
pub(crate) enum PlannedStopEvent {
    /// The operator requests that a random node shut down gracefully.
    RequestStop,
    /// The operator checks whether a node that is shutting down is ready to exit.
    Poll {
        /// Index of the node that is shutting down.
        node: usize,
        /// Sequence number of the process that is shutting down, among all processes started on its node.
        start: u64,
        /// Simulated time at which the node is stopped even if it is not ready.
        until: u64,
    },
}

/// A simulated operator who gracefully stops nodes at random times.
#[derive(Debug)]
pub(crate) struct Operator {
    rng: Rng,
    /// Average number of graceful shutdowns per simulated minute, or 0 to disable them.
    stops: f64,
}

impl Operator {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { rng: plan.stream("operators"), stops: plan.operated.stops }
    }
}

impl World {
    /// Schedules the next graceful shutdown, if the plan enables them.
    pub(crate) fn schedule_operator(&mut self) {
        let Operator { rng, stops } = &mut self.operator;
        self.queue.push_at_random_time(self.now, rng, *stops, Event::PlannedStop(PlannedStopEvent::RequestStop));
    }

    pub(crate) fn planned_stop_event(&mut self, stop_event: &PlannedStopEvent) {
        match stop_event {
            PlannedStopEvent::RequestStop if self.quiet => {}
            PlannedStopEvent::RequestStop => {
                let node = self.operator.rng.usize(..self.machines.len());
                let start = self.machines[node].start;
                if self.machines[node].process.is_some() {
                    self.counts.asked_to_stop += 1;
                    self.trace.mark(self.now, Some(node), || "is asked to stop".to_owned());
                    self.enqueue_input(node, Input::PrepareToStop);
                    let until = self.now + STOP_MICROS_MAX;
                    self.queue.push(
                        self.now + POLL_MICROS,
                        Event::PlannedStop(PlannedStopEvent::Poll { node, start, until }),
                    );
                }
                self.schedule_operator();
            }
            PlannedStopEvent::Poll { node, start, until } => self.poll_stopping_node(*node, *start, *until),
        }
    }

    /// Checks on a node that is shutting down gracefully. Stops the node if it is ready to exit or `until` has passed,
    /// and otherwise schedules another check. Once fault injection has ended, stops the node immediately, because a
    /// node that is shutting down never leads a shard again.
    fn poll_stopping_node(&mut self, node: usize, start: u64, until: u64) {
        if !self.is_current(node, start) {
            return;
        }
        let process = self.machines[node].process.as_ref().expect("the process is current");
        if !(process.node.is_idle() && process.writing.is_none()) && self.now < until && !self.quiet {
            let event = PlannedStopEvent::Poll { node, start, until };
            return self.queue.push(self.now + POLL_MICROS, Event::PlannedStop(event));
        }
        self.stop(node, false, "is stopped");
        let after = if self.quiet { 0 } else { self.operator.rng.u64(1_000..3_000_000) };
        self.schedule_start(node, after);
    }
}
