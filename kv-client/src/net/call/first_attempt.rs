//! Starts a call, so that it goes on whether or not its caller polls it.
//!
//! Most calls end with their first attempt. The link's task completes these, and frees their stamps. A call that must
//! wait or try again gets a task of its own. The caller only collects the result, or ends the call by dropping it.
//!
//! Invariant: a call is moved from stage to stage, and never copied. So it has one stamp, and one attempt at a time.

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

use super::{PlannedAttempt, retries::Call};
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
    /// Runs one operation until it has an answer, an error that retries can't resolve, or the deadline has passed. It
    /// relies on the tokens of `claims`. The operation begins at once, and not at the first poll.
    ///
    /// # Errors
    /// The error of the last attempt, with the outcome of the whole operation.
    pub(crate) fn run(self: &Arc<Self>, operation: Operation, claims: &[Arc<Claim>], deadline: Instant) -> CallFuture {
        let now = Instant::now();
        self.start(operation, claims, now, deadline.saturating_duration_since(now))
    }

    /// The same, with a deadline that is this far away.
    #[inline]
    pub(crate) fn run_within(
        self: &Arc<Self>,
        operation: Operation,
        claims: &[Arc<Claim>],
        time: Duration,
    ) -> CallFuture {
        self.start(operation, claims, Instant::now(), time)
    }

    fn start(
        self: &Arc<Self>,
        operation: Operation,
        claims: &[Arc<Claim>],
        now: Instant,
        time: Duration,
    ) -> CallFuture {
        let deadline = now + time;
        let began = self.routing.time(now);
        let end = began.plus_micros(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));

        // A call is large, so it is put in its final place first.
        let attempt = Arc::new(FirstAttempt { runtime: Handle::current(), state: Mutex::default() });
        let mut state = lock(&attempt.state);
        let call = state.call.insert(Call::new(self, operation, (deadline, end)));
        let target = if claims.is_empty() { call.first_target(began) } else { None };
        let Some((sending, link)) = target else {
            attempt.continue_in_task(state, claims);
            return CallFuture { attempt, ticket: None, is_done: false };
        };

        let timeout = call.execution.begin_wait(&sending, Duration::ZERO, now);
        let pending = call.execution.pending(&sending, call.message(), deadline);
        state.stage = Stage::Sent(sending);
        drop(state);

        let ticket = link.send(pending, timeout, Reply::Caller(attempt.clone()), attempt.runtime.id());
        CallFuture { attempt, ticket: Some(ticket), is_done: false }
    }
}

impl Call {
    /// The target of the first attempt, unless the call has to wait for something first.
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

/// A call that its caller and a link share.
struct FirstAttempt {
    /// The caller's runtime. That of the link may be the reason for a retry, by having ended.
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
    /// The call has not begun, or its caller has left.
    #[default]
    Idle,
    Sent(PlannedAttempt),
    Retrying(SpawnedFuture<Answer>),
    Done(Option<Result<Answer>>),
}

impl FirstAttempt {
    /// Ends the call, or tries it again.
    #[cold]
    fn after_failure(&self, mut state: MutexGuard<'_, State>) {
        let Some(Call { execution, .. }) = &mut state.call else { return };
        match execution.decide() {
            // Conflicts are common, and need no task either.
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

        // A get holds no stamp and no value. If its caller frees the key, the allocator has that memory at hand for
        // the caller's next key.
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

/// The caller's wait for the result. Dropping it ends the call.
pub(crate) struct CallFuture {
    attempt: Arc<FirstAttempt>,
    /// `None` if a task makes the first attempt too.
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

/// Releases the lock and wakes the caller, if it waits.
fn wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}
