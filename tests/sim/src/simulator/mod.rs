//! The simulator: the whole algorithm, with the same code as in production, in simulated time on simulated machines.
//!
//! The core does no IO: a turn of a node is a function from inputs to outputs. A cluster can therefore be a few values
//! in one process. Log, checkpoint worker and router are those of production too, and only the disks under them are
//! simulated.
//!
//! A run has one thread, one queue of events and one seed. A [`world::World`] holds machines (disk, key index, clock,
//! and while it runs a process of log, checkpoint worker and node), a network, clients that use the real router, and
//! faults. All random choices are drawn from the seed, so that the same seed gives the same run, byte for byte. The
//! [`world::observer`] reports all that a node does to the checkers of [`crate::invariants`] when it happens. The history of
//! the clients is judged at the end.
//!
//! ```text
//!   plan ── seed ──▶ world ◀── faults            every choice, drawn before and during the run
//!                      │
//!     clients ── network ── machines             requests, messages, replies; each an event
//!                      │        └ disk, key index, log, worker, node
//!                      ▼
//!                    observer ──▶ checkers       facts as they happen, the history at the end
//! ```
//!
//! A run has two phases. In the first, faults happen and clients work. In the second, the quiet phase, links are fixed
//! and all nodes that may run are started (in some runs a minority stays away and comes back later). Within a bounded
//! time every shard must then have one leader, serve reads of every key, accept a write to it and read it back, and all
//! replicas must reach the same state.
//!
//! A folder imports only those above it:
//!
//! | folder | contents |
//! |---|---|
//! | [`plan`] | the choices of a run: how they are drawn and written down |
//! | [`report`] | counts, traces, timelines, and the explanation of a failure |
//! | [`world`] | the loop that takes one event after the other, with machines, clients, faults and the observer |
//! | [`shrink`] | reduces the plan of a failing run |
//! | [`scenarios`] | runs that are not drawn from a seed but visit certain places on purpose |
//!
//! *Left out*: the shell (threads, sockets, gRPC), which has tests of its own; disks that lie about a sync, and losses
//! of more than a minority, which no design of this kind survives.

pub mod plan;
pub mod report;
pub mod scenarios;
pub mod shrink;
pub mod world;

use kv_judge::history::History;

use self::{
    plan::Plan,
    report::{Report, trace::Trace},
    world::World,
};

/// Runs a plan to its end, and returns the report and the history of the clients.
#[must_use]
pub fn run(plan: Plan, trace: Trace) -> (Report, History) {
    let mut world = World::new(plan, trace);
    world.run_until(world.plan.faults_micros);
    world.end()
}
