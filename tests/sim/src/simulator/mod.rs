//! The deterministic simulator, which runs the production code on simulated machines in simulated time.
//!
//! The core does no IO: one turn of a node's event loop is a function from inputs to outputs. A whole cluster can
//! therefore be a few values in one process. The WAL, the checkpoint worker and the router are also the production
//! code, and only the disks beneath them are simulated.
//!
//! A run has one thread, one event queue and one seed. A [`world::World`] contains the machines, a network, clients
//! that use the real router, and faults. Each machine has a disk, a key index, a clock and, while running, a process
//! with a WAL, a checkpoint worker and a node. All random choices derive from the seed, so the same seed reproduces the
//! same run byte for byte. The [`world::observer`] reports everything a node does to the checkers in
//! [`crate::invariants`] as it happens. The client history is checked at the end.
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
//! A run has two phases. In the fault phase, faults are injected while clients run their workload. In the quiet phase,
//! links are healed and all nodes that are allowed to run are started (in some runs, a minority stays unavailable and
//! returns later). Within a bounded time, every shard must then have one leader, serve a read of every key, accept a
//! write to it and read that back, and all replicas must converge to the same state. A
//! [liveness run](scenarios::liveness) inserts a third phase between the two, in which some faults never end.
//!
//! Each module only imports the modules listed above it:
//!
//! | module | contents |
//! |---|---|
//! | [`plan`] | the parameters of a run, how they are generated, and their text format |
//! | [`report`] | counters, traces, timelines and failure explanations |
//! | [`world`] | the event loop, with machines, clients, faults and the observer |
//! | [`shrink`] | minimizes the plan of a failing run |
//! | [`scenarios`] | scripted runs that target specific situations |
//!
//! *Not covered*: the server's IO layer (threads, sockets, gRPC), which has its own tests; disks that lie about fsync
//! and the loss of more than a minority, which no design of this kind survives.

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

/// Runs a simulation plan to completion, and returns its report and the client history.
#[must_use]
pub fn run(plan: Plan, trace: Trace) -> (Report, History) {
    let mut world = World::new(plan, trace);
    world.run_until(world.plan.faults_micros);
    if world.plan.liveness.is_checked { scenarios::liveness::finish(world) } else { world.end() }
}
