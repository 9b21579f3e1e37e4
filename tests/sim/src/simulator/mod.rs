//! The simulator: the whole algorithm, with the same code as in production, in simulated time on simulated machines.
//!
//! The core does no IO: a turn of a node is a function from inputs to outputs. A cluster can therefore be a few values
//! in one process. Log, checkpoint worker and router are those of production too, and only the disks under them are
//! simulated.
//!
//! A run has one thread, one queue of events and one seed. A [`world::World`] holds machines (disk, key index, clock,
//! and while it runs a process of log, checkpoint worker and node), a network, clients that use the real router, and
//! faults. All random choices are drawn from the seed, so that the same seed gives the same run, byte for byte. The
//! [`observer`] reports every act of a node to the checkers of [`crate::invariants`] when it happens. The history of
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
//! A run has two phases. In the first, faults happen and clients work. In the second, the quiet phase, links are mended
//! and all nodes that may run are started (in some runs a minority stays away and comes back later). Within a bounded
//! time every shard must then have one leader, serve reads of every key, accept a write to it and read it back, and all
//! replicas must reach the same state.
//!
//! | folder | contents |
//! |---|---|
//! | [`world`], [`event_queue`], [`quiet_phase`] | the loop that takes one event after the other, and the end of a run |
//! | [`cluster`] | machines, processes, turns, disk threads, clocks, the network |
//! | [`clients`] | clients with their sessions, maps and workload |
//! | [`data`] | the clients' scans, watches, transactions, counters and keys with deadlines |
//! | [`founding`] | nodes that found their cluster in the run, and the faults of that time |
//! | [`members`] | builds of different levels, nodes that join and leave, replicas that move |
//! | [`faults`] | everything else that goes wrong, one file for each kind |
//! | [`observer`] | facts about replicas, taken from the outputs of nodes and given to the checkers |
//! | [`plan`] | the choices of a run: how they are drawn, written down, and reduced for a failing run |
//! | [`report`] | counts, traces, timelines, and the explanation of a failure |
//! | [`scenarios`] | runs that are not drawn from a seed but visit certain places on purpose |
//!
//! *Left out*: the shell (threads, sockets, gRPC), which has tests of its own; disks that lie about a sync, and losses
//! of more than a minority, which no design of this kind survives.

mod chance;
pub mod clients;
pub mod cluster;
pub(crate) mod data;
pub mod event_queue;
pub mod faults;
pub mod founding;
pub(crate) mod members;
pub mod observer;
pub mod plan;
pub mod quiet_phase;
pub mod report;
pub mod scenarios;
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
