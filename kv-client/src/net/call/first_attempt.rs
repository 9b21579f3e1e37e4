//! Starts a call, so that it goes on whether or not its caller polls it.
//!
//! Most calls end with their first attempt. The link's task completes these, and frees their stamps. A call that must
//! wait or try again gets a task of its own. The caller only collects the result, or ends the call by dropping it.
//!
//! Invariant: a call is moved from stage to stage, and never copied. So it has one stamp, and one attempt at a time.

use std::{
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::FutureExt;
use kv_core::router::Decision;
use tokio::{runtime::Handle, time::Instant};

use super::{Sending, retries::Call};
use crate::{
    model::{
        error::Result,
        operation::{Answer, Operation},
        poison::lock,
    },
    net::{
        claim::Claim,
        cluster::{Cluster, Lane},
        driven::Driven,
        link::{Caller, Link, LinkResult, Reply},
    },
};

impl Cluster {
    /// Runs one operation until it has an answer, an error that retries can't resolve, or the deadline has passed. It
    /// relies on the tokens of `claims`. The operation begins at once, and not at the first poll.
    ///
    /// # Errors
    /// The error of the last attempt, with the outcome of the whole operation.
    pub(crate) fn run(
        self: &Arc<Self>,
        operation: Operation,
        claims: &[Arc<Claim>],
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer>> + Send + use<> {
        let runtime = Handle::current();
        let now = Instant::now();
        let mut call = Call::new(self, operation, deadline);
        let target = if claims.is_empty() { call.first_target(now) } else { None };
        let Some((sending, link)) = target else { return call.spawn(&runtime, claims.to_vec()).right_future() };

        let message = call.message();
        let pending = call.execution.pending(&sending, message, deadline);
        let patience = call.execution.begin_wait(&sending, Duration::ZERO, now);
        let runtime_id = runtime.id();
        let state = Mutex::new(State { stage: Stage::Sent(call), waker: None });
        let attempt = Arc::new(FirstAttempt { runtime, sending, state });
        let ticket = link.send(pending, patience, Reply::Caller(attempt.clone()), runtime_id);
        ticket.wait(Collect { attempt, is_done: false }).left_future()
    }
}

impl Call {
    /// The target of the first attempt, unless the call has to wait for something first.
    fn first_target(&mut self, now: Instant) -> Option<(Sending, Arc<Link>)> {
        if matches!(self.operation, Operation::AwaitMessages(_)) || !self.try_stamp() {
            return None;
        }

        let decision = self.execution.decide(now);
        if let Decision::Send { node, shard, epoch, answer_micros_max } = decision
            && self.is_stamp_valid_in(shard)
            && let Some(link) = self.execution.cluster.link(node, Lane::Calls)
        {
            return Some((Sending { node, shard, epoch, answer_max: Duration::from_micros(answer_micros_max) }, link));
        }
        self.execution.decided = Some(Box::new(decision));
        None
    }

    /// Takes the end of the first attempt. Returns the call's result, unless it must try again.
    fn end_first(&mut self, sending: &Sending, result: LinkResult, address: &str) -> Option<Result<Answer>> {
        let result = self.execution.end_wait(sending, result, Some(address));
        if let Some(answer) = result.and_then(|result| self.answered(result)) {
            return Some(Ok(answer));
        }

        // Conflicts are common, and need no task either.
        match self.execution.decide(Instant::now()) {
            Decision::GiveUp(error) => Some(Err(self.execution.give_up(error))),
            decision => {
                self.execution.decided = Some(Box::new(decision));
                None
            }
        }
    }
}

/// A call that its caller and a link share.
struct FirstAttempt {
    /// The caller's runtime. That of the link may be the reason for a retry, by having ended.
    runtime: Handle,
    sending: Sending,
    state: Mutex<State>,
}

struct State {
    stage: Stage,
    waker: Option<Waker>,
}

#[allow(clippy::large_enum_variant, reason = "each begins as the largest, and a box would cost an allocation")]
enum Stage {
    Sent(Call),
    Retrying(Driven<Answer>),
    Done(Option<Result<Answer>>),
}

impl Caller for FirstAttempt {
    fn complete(&self, result: LinkResult, address: &str) {
        let mut state = lock(&self.state);
        let Stage::Sent(call) = &mut state.stage else { return };
        if let Some(result) = call.end_first(&self.sending, result, address) {
            state.stage = Stage::Done(Some(result));
        } else if let Stage::Sent(call) = std::mem::replace(&mut state.stage, Stage::Done(None)) {
            state.stage = Stage::Retrying(call.spawn(&self.runtime, Vec::new()));
        }

        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The caller's wait for the result.
struct Collect {
    attempt: Arc<FirstAttempt>,
    is_done: bool,
}

impl Future for Collect {
    type Output = Result<Answer>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut state = lock(&this.attempt.state);
        let polled = match &mut state.stage {
            Stage::Sent(_) => {
                state.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            Stage::Retrying(retries) => retries.poll_unpin(context),
            Stage::Done(result) => Poll::Ready(result.take().expect("a future is not polled after its end")),
        };
        this.is_done = polled.is_ready();
        polled
    }
}

impl Drop for Collect {
    fn drop(&mut self) {
        if !self.is_done {
            lock(&self.attempt.state).stage = Stage::Done(None);
        }
    }
}
