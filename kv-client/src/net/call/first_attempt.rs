//! Starts a call so that it makes progress whether or not the caller polls it.
//!
//! Most calls complete on their first attempt. The link's task completes those and releases their session stamps. A
//! call that has to wait or retry gets its own task. The caller only collects the result, or cancels the call by
//! dropping it.
//!
//! Invariant: a call is moved from stage to stage and never copied, so it holds one stamp and has one attempt in flight
//! at a time.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::FutureExt;
use kv_core::{router::Decision, types::Time};
use kv_proto::v1;
use tokio::{runtime::Handle, time::Instant};

use super::{PlannedAttempt, retries::Call, trace::Trace};
use crate::{
    model::{
        error::Result,
        operation::{Answer, Operation},
        poison::lock,
    },
    net::{
        claim::Claim,
        cluster::{Cluster, Lane},
        link::{Caller, Link, LinkError, Reply, Ticket},
        spawned_future::SpawnedFuture,
    },
};

impl Cluster {
    /// Runs an operation until it gets a response, fails with a non-retryable error, or reaches the deadline. `claims`
    /// are the locks whose fencing tokens the operation depends on. The operation starts immediately, without waiting
    /// for the returned future to be polled.
    ///
    /// # Errors
    /// Returns the last attempt's error. Its outcome is `Unknown` if any attempt may have been applied.
    pub(crate) fn run(self: &Arc<Self>, operation: Operation, claims: &[Arc<Claim>], deadline: Instant) -> CallFuture {
        let now = Instant::now();
        self.start(operation, claims, now, deadline.saturating_duration_since(now), Trace::start())
    }

    /// Runs an operation like [`Self::run`], with a deadline of `time` from now, and without tracing its attempts.
    #[inline]
    pub(crate) fn run_within(
        self: &Arc<Self>,
        operation: Operation,
        claims: &[Arc<Claim>],
        time: Duration,
    ) -> CallFuture {
        self.start(operation, claims, Instant::now(), time, None)
    }

    fn start(
        self: &Arc<Self>,
        operation: Operation,
        claims: &[Arc<Claim>],
        now: Instant,
        time: Duration,
        trace: Option<Box<Trace>>,
    ) -> CallFuture {
        let deadline = now + time;
        let began = self.routing.time(now);
        let end = began.plus_micros(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));

        // `Call` is large, so store it in its final location first to avoid moving it.
        let attempt = Arc::new(FirstAttempt { runtime: Handle::current(), state: Mutex::default() });
        let mut state = lock(&attempt.state);
        let call = state.call.insert(Call::new(self, operation, deadline, end, trace));
        let target = if claims.is_empty() { call.first_target(began) } else { None };
        let Some((sending, link)) = target else {
            attempt.continue_in_task(state, claims);
            return CallFuture { attempt, ticket: None, is_done: false };
        };

        if let Some(trace) = &mut call.execution.trace {
            trace.record_attempt(&sending);
        }
        let timeout = call.execution.begin_wait(&sending, Duration::ZERO, now);
        let pending = call.execution.pending(&sending, call.message(), deadline);
        state.stage = Stage::Sent(sending);
        drop(state);

        let ticket = link.send(pending, timeout, Reply::Caller(attempt.clone()), attempt.runtime.id());
        CallFuture { attempt, ticket: Some(ticket), is_done: false }
    }
}

impl Call {
    /// Returns the planned first attempt and the link to send it on, or `None` if the call can't be sent immediately.
    fn first_target(&mut self, now: Time) -> Option<(PlannedAttempt, Arc<Link>)> {
        if matches!(self.operation, Operation::AwaitMessages(_)) || !self.try_stamp() {
            return None;
        }

        let decision = self.execution.decide_at(now);
        if let Decision::Send { node, shard, epoch, answer_micros_max } = decision
            && self.is_stamp_valid_in(shard)
            && let Some(link) = self.execution.cluster.link(node, Lane::Calls)
        {
            return Some((
                PlannedAttempt { node, shard, epoch, response_timeout: Duration::from_micros(answer_micros_max) },
                link,
            ));
        }
        self.execution.decided = Some(Box::new(decision));
        None
    }
}

/// The state of a call, shared between its caller and the link that carries its first attempt.
struct FirstAttempt {
    /// The caller's runtime, on which retries are spawned. The link's runtime can't be used, since its shutdown may be
    /// what caused the retry.
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    stage: Stage,
    waker: Option<Waker>,
    call: Option<Call>,
}

#[derive(Default)]
enum Stage {
    /// The call has not started yet, or the caller dropped it.
    #[default]
    Idle,
    Sent(PlannedAttempt),
    Retrying(SpawnedFuture<Answer>),
    Done(Option<Result<Answer>>),
}

impl FirstAttempt {
    /// Handles a failed first attempt by either completing the call with an error or spawning a task to retry it.
    #[cold]
    fn after_failure(&self, mut state: MutexGuard<'_, State>) {
        let Some(Call { execution, .. }) = &mut state.call else { return };
        match execution.decide() {
            // Conflicts are common, so final errors are also returned without spawning a task.
            Decision::GiveUp(error) => {
                state.stage = Stage::Done(Some(Err(execution.give_up(error))));
                state.call = None;
                wake(state);
            }
            decision => {
                execution.decided = Some(Box::new(decision));
                self.continue_in_task(state, &[]);
            }
        }
    }

    #[cold]
    fn continue_in_task(&self, mut state: MutexGuard<'_, State>, claims: &[Arc<Claim>]) {
        let Some(call) = state.call.take() else { return };
        state.stage = Stage::Retrying(call.spawn(&self.runtime, claims.to_vec()));
        wake(state);
    }
}

impl Caller for FirstAttempt {
    fn on_response(&self, result: Option<v1::result::Result>) {
        let mut state = lock(&self.state);
        let Some(call) = &mut state.call else { return };
        call.execution.expects_answer = false;
        let Some(answer) = call.handle_response(result) else { return self.after_failure(state) };

        // A get holds no stamp or value, so leave it for the caller to drop. If the caller frees the key, the allocator
        // can reuse that memory for the caller's next key.
        if !matches!(call.operation, Operation::Get { .. }) {
            state.call = None;
        }
        state.stage = Stage::Done(Some(Ok(answer)));
        wake(state);
    }

    fn on_failure(&self, failure: LinkError, address: &str) {
        let mut state = lock(&self.state);
        let State { stage: Stage::Sent(sending), call: Some(call), .. } = &mut *state else { return };
        call.execution.end_wait(sending, Err(failure), Some(address));
        self.after_failure(state);
    }
}

/// A future that resolves to the result of a call. Dropping it cancels the call.
pub(crate) struct CallFuture {
    attempt: Arc<FirstAttempt>,
    /// A handle to the call's first attempt in the send queue for a node. `None` if that attempt couldn't be queued
    /// immediately, in which case a spawned task makes all attempts.
    ticket: Option<Ticket>,
    is_done: bool,
}

impl Future for CallFuture {
    type Output = Result<Answer>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut state = lock(&this.attempt.state);
        if matches!(state.stage, Stage::Sent(_)) {
            state.waker = Some(context.waker().clone());
            drop(state);
            if let Some(ticket) = &mut this.ticket {
                ticket.poll_timeout(context);
            }
            return Poll::Pending;
        }

        if let Some(ticket) = &mut this.ticket {
            ticket.completed();
        }
        match &mut state.stage {
            Stage::Retrying(retries) => retries.poll_unpin(context),
            Stage::Done(result) => {
                this.is_done = true;
                Poll::Ready(result.take().expect("a future is not polled after its end"))
            }
            Stage::Idle | Stage::Sent(_) => unreachable!("the call has begun, and its first attempt has ended"),
        }
    }
}

impl Drop for CallFuture {
    fn drop(&mut self) {
        if !self.is_done {
            *lock(&self.attempt.state) = State::default();
        }
    }
}

/// Releases the lock and wakes the caller if it is waiting.
fn wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}
