//! Planned stops: an operator asks a node to stop, as a supervisor does.
//!
//! Such a node transfers its leaderships. Its process ends when the node leads no shard and owes no decision, or after
//! some seconds, and is started again later.
//!
//! *Never produced here*: a process that ends unasked while its log is being written (that is a kill).

use fastrand::Rng;
use kv_core::io::Input;

use crate::simulator::{
    plan::Plan,
    world::{Event, World},
};

/// How often a stopping node is checked, in microseconds.
const POLL_MICROS: u64 = 20_000;
/// A node that can't transfer its leaderships is stopped after so many microseconds all the same.
const STOP_MICROS_MAX: u64 = 5_000_000;

/// An action of the operator.
#[derive(Debug)]
pub(crate) enum PlannedStopEvent {
    /// Some node is asked to stop.
    RequestStop,
    /// Checks whether a node that was asked to stop may end its process.
    Poll {
        /// The node.
        node: usize,
        /// The number of its process.
        start: u64,
        /// The time at which it is stopped in any case.
        until: u64,
    },
}

/// Draws the operator's actions.
#[derive(Debug)]
pub(crate) struct Operator {
    rng: Rng,
    /// The average number of stops in a simulated minute; 0 for none.
    stops: f64,
}

impl Operator {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { rng: plan.stream("operators"), stops: plan.operated.stops }
    }
}

impl World {
    /// Schedules the next stop, if the plan has any.
    pub(crate) fn schedule_operator(&mut self) {
        let Operator { rng, stops } = &mut self.operator;
        self.queue.push_at_random_time(self.now, rng, *stops, Event::PlannedStop(PlannedStopEvent::RequestStop));
    }

    pub(crate) fn planned_stop_event(&mut self, operating: &PlannedStopEvent) {
        match operating {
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

    /// Stops a node that is ready for it. In the quiet phase the node stops at once: one that is about to stop would
    /// lead no shard any more.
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
