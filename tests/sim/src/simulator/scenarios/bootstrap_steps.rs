//! Injects each kind of fault at every step of cluster bootstrap: a crash, a kill, a wiped disk, or wrong settings.
//!
//! A fault-free run counts the steps, which are the bootstrap messages delivered and the changes to each node's disk
//! before the node starts. There is then one run for each combination of step, node and kind of fault. It injects the
//! fault at exactly that step, restarts the affected node, and continues like any other run. The cluster must bootstrap
//! exactly once, elect leaders, serve requests and uphold its guarantees. A node that isn't participating at the end
//! must have been notified that its disk was wiped. The tests do this for clusters with one and with three initial
//! members.
//!
//! *Not covered*: two faults in one bootstrap, and lost or delayed messages (random runs have plenty of both); the loss
//! of a single-node cluster's only disk after it starts serving.

use std::collections::BTreeSet;

use kv_judge::consistency::Violation;

use crate::simulator::{
    plan::{BootstrapPlan, Options, Plan},
    report::trace::Trace,
    world::{
        World,
        bootstrap::steps::{BootstrapFault, FaultPlacement, Step},
        cluster::member::Interruption,
    },
};

/// Time for which a node stays down after an injected bootstrap fault, in microseconds.
const DOWN_MICROS: u64 = 50_000;

/// The result of a bootstrap run with a single injected fault.
#[derive(Debug)]
pub struct Outcome {
    /// The fault to inject, with its target node and step.
    pub place: FaultPlacement,
    /// Whether the run reached the step at which the fault was to be injected.
    pub was_reached: bool,
    /// The zero-based indexes of the nodes that stopped permanently.
    pub away: BTreeSet<usize>,
    /// The property violation that failed the run, if any.
    pub failure: Option<Violation>,
}

/// Bootstraps a cluster of `nodes` nodes once for every combination of fault, node and step, and returns all outcomes.
#[must_use]
pub fn enumerate(nodes: u64) -> Vec<Outcome> {
    let undisturbed = run(nodes, None);
    let messages = undisturbed.counts.bootstrap_messages;
    let steps: Vec<_> = undisturbed.machines.iter().map(|machine| steps(machine.member.as_ref())).collect();
    let mut outcomes = Vec::new();
    for (node, steps) in steps.into_iter().enumerate() {
        let by_message = [
            BootstrapFault::Cut(Interruption::Power),
            BootstrapFault::Cut(Interruption::Kill),
            BootstrapFault::Cut(Interruption::Disk),
            BootstrapFault::WrongSettings,
        ];
        for (number, what) in (1..=messages).flat_map(|number| by_message.map(|what| (number, what))) {
            outcomes.push(place(nodes, FaultPlacement { node, step: Step::Message(number), what }));
        }
        let by_step = [Interruption::Power, Interruption::PowerAndAll, Interruption::Kill, Interruption::Disk];
        for (number, cut) in (1..=steps).flat_map(|number| by_step.map(|cut| (number, cut))) {
            outcomes
                .push(place(nodes, FaultPlacement { node, step: Step::Disk(number), what: BootstrapFault::Cut(cut) }));
        }
    }
    outcomes
}

/// Bootstraps a cluster of `nodes` nodes with a single fault injected at the given step.
#[must_use]
pub fn place(nodes: u64, place: FaultPlacement) -> Outcome {
    let mut world = run(nodes, Some(place));
    let was_reached = world.fault_placement.is_none()
        && world.machines.iter().all(|machine| machine.member.as_ref().is_none_or(|member| member.countdown.is_none()));
    let away = world.machines.iter().enumerate().filter(|(_, machine)| machine.refused.is_some());
    let away = away.map(|(node, _)| node).collect();
    let failure = world.failure.take();
    let failure = failure.or_else(|| world.finish().0.failure);
    Outcome { place, was_reached, away, failure }
}

fn steps(member: Option<&crate::simulator::world::cluster::member::Member>) -> u64 {
    member.map_or(0, |member| member.steps)
}

fn run(nodes: u64, place: Option<FaultPlacement>) -> World {
    let mut plan = Plan::draw(1, Options { light: true, sim_secs: Some(1) });
    plan.nodes = nodes;
    plan.replication = nodes;
    plan.shards = 1;
    plan.workload.keys = 1;
    plan.workload.clients = 1;
    plan.founding = BootstrapPlan::without_faults();

    let mut world = World::new(plan, Trace::new(None));
    match place {
        Some(FaultPlacement { node, step: Step::Disk(number), what: BootstrapFault::Cut(cut) }) => {
            let member = world.machines[node].member.as_mut().expect("all are members");
            member.countdown = Some(number);
            member.interruption = cut;
        }
        other => world.fault_placement = other,
    }

    world.run_until(world.plan.faults_micros);
    world.begin_quiet_phase();
    world.settle();
    world
}

impl World {
    /// Injects the planned fault if it targets the bootstrap message that is about to be handled.
    pub(crate) fn inject_bootstrap_fault_if_due(&mut self) {
        let Some(place) = self.fault_placement else { return };
        if place.step != Step::Message(self.counts.bootstrap_messages) {
            return;
        }
        self.fault_placement = None;
        let node = place.node;
        self.trace.log(self.now, || format!("PLACE {place:?}"));
        match place.what {
            BootstrapFault::WrongSettings => self.start_misconfigured(node),
            BootstrapFault::Cut(cut) => {
                self.stop(node, matches!(cut, Interruption::Power | Interruption::PowerAndAll), "is hit");
                if cut == Interruption::Disk {
                    self.machines[node].wipe();
                }
                self.schedule_start(node, DOWN_MICROS);
            }
        }
    }
}
