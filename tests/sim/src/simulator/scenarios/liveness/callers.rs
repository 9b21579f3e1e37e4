//! The callers of a liveness run. Each has one call in flight, and retries it until it succeeds.
//!
//! Calls go through the ordinary clients' routers and sessions, and the safety checkers see all of them. Each caller has
//! its own time bound, so that the progress of the others can't hide that it starves.

use fastrand::Rng;
use kv_core::{
    error::ErrorKind,
    io::{Consistency, Operation},
    types::ShardId,
};
use kv_judge::history::Answer;

use super::{STALL_MICROS_MAX, faults::PermanentFaults};
use crate::simulator::{
    report::failure::liveness::{COMMITS, SERVES},
    scenarios::{changes::stage::SECOND, shapes::Shape},
    world::World,
};

/// The work that a caller repeats.
#[derive(Clone, Debug)]
pub(super) enum Task {
    /// Random operations of the plan's workload on these shards.
    Load(Vec<ShardId>),
    /// A linearizable read.
    Read(ShardId),
    /// A synchronous put.
    Write(ShardId),
    Transact(Shape),
}

/// A call that has not succeeded yet.
#[derive(Debug)]
struct Call {
    /// The task for the next attempt. A failed operation of a load is retried as a plain read or write of its shard.
    retry: Task,
    first_sent_at: u64,
    /// The current attempt's number in the history, or for a transaction in the data workload.
    number: u64,
    last_error: Option<ErrorKind>,
}

/// A sequential user of one simulated client.
#[derive(Debug)]
pub(super) struct Caller {
    client: usize,
    task: Task,
    /// The mean pause between calls, in microseconds.
    pause_micros: u64,
    rng: Rng,
    /// The time of the next call, or `None` if the caller was stopped.
    next_call_at: Option<u64>,
    call: Option<Call>,
}

impl Caller {
    pub(super) fn new(client: usize, task: Task, pause_micros: u64, rng: Rng) -> Self {
        Self { client, task, pause_micros, rng, next_call_at: Some(0), call: None }
    }

    /// Prevents further calls. A call in flight must still succeed.
    pub(super) fn stop(&mut self) {
        self.next_call_at = None;
    }

    pub(super) fn is_done(&self) -> bool {
        self.call.is_none()
    }

    /// Handles the response to the current call, and sends the next one if it is due. Fails the run if a call that the
    /// `faults` permit hasn't succeeded in time. That time starts no earlier than `disrupted_at`.
    pub(super) fn poll(&mut self, world: &mut World, faults: &PermanentFaults, disrupted_at: u64) {
        let Some(call) = self.call.take() else {
            if self.next_call_at.is_some_and(|at| at <= world.now) {
                self.call = Some(self.send(world, self.task.clone()));
            }
            return;
        };

        let is_required = |world: &World| match call.retry {
            Task::Read(shard) | Task::Write(shard) => faults.has_quorum(world, shard),
            Task::Load(_) | Task::Transact(_) => true,
        };
        if world.now > call.first_sent_at.max(disrupted_at) + STALL_MICROS_MAX && is_required(world) {
            return self.report_stall(world, &call);
        }

        match call.result(world) {
            None => self.call = Some(call),
            Some(Err(kind)) if is_required(world) => {
                let attempt = self.send(world, call.retry);
                self.call = Some(Call { first_sent_at: call.first_sent_at, last_error: Some(kind), ..attempt });
            }
            Some(_) => {
                let pause = self.rng.u64(..=2 * self.pause_micros);
                self.next_call_at = self.next_call_at.map(|_| world.now + pause);
            }
        }
    }

    fn send(&mut self, world: &mut World, task: Task) -> Call {
        let first_sent_at = world.now;
        let shard = match &task {
            Task::Load(shards) => shards[self.rng.usize(..shards.len())],
            Task::Read(shard) | Task::Write(shard) => *shard,
            Task::Transact(shape) => {
                let transaction = shape.transaction(world);
                let number = world.transact_for_result(self.client, transaction);
                return Call { retry: task, first_sent_at, number, last_error: None };
            }
        };

        let keys = world.keys.in_shard(shard);
        let key = keys[self.rng.usize(..keys.len())].clone();
        let workload = &mut world.clients[self.client].workload;
        let operation = match task {
            Task::Read(_) => Operation::Get { key, consistency: Consistency::Linearizable },
            Task::Write(_) => workload.final_put(&mut self.rng, key),
            _ => workload.draw(&mut self.rng, &[key]),
        };
        let retry = if matches!(operation, Operation::Get { .. }) { Task::Read(shard) } else { Task::Write(shard) };
        let number = world.begin(self.client, operation, world.now + world.plan.workload.deadline_micros, None);
        Call { retry, first_sent_at, number, last_error: None }
    }

    fn report_stall(&self, world: &mut World, call: &Call) {
        let (property, subject, replicas) = match &call.retry {
            Task::Read(shard) => (SERVES, format!("a read of shard {shard}"), world.describe_replicas(*shard)),
            Task::Write(shard) => (SERVES, format!("a write to shard {shard}"), world.describe_replicas(*shard)),
            Task::Transact(shape) => (COMMITS, shape.to_string(), format!("{} commits in all", world.data.commits)),
            Task::Load(_) => unreachable!("an operation of a load is retried as a read or a write"),
        };
        let (client, secs, error) = (self.client, STALL_MICROS_MAX / SECOND, call.last_error);
        world.fail(
            property,
            format!("client {client} has tried {subject} for {secs} s, last error {error:?}; {replicas}"),
        );
    }
}

impl Call {
    /// Returns the result of the current attempt, or `None` if it is still in flight. A write whose condition didn't
    /// hold counts as a success.
    fn result(&self, world: &mut World) -> Option<Result<(), ErrorKind>> {
        if matches!(self.retry, Task::Transact(_)) {
            return world.take_transaction_result(self.number);
        }
        match world.observer.history.operations()[self.number as usize].answer()? {
            Answer::Failed { kind, .. } if *kind != ErrorKind::Conflict => Some(Err(*kind)),
            _ => Some(Ok(())),
        }
    }
}
