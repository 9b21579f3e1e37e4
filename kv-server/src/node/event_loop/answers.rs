//! Keeps the requests that the core works on, and brings their results to their callers at the end of a turn.

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::Error,
    io::{Answer, Request},
    types::{RequestId, Time},
};

use super::{
    pending_requests::{PendingRequest, PendingRequests},
    slow_requests::SlowRequests,
};
use crate::{
    convert::answer_to_wire,
    net::replies::response_stream::{CallSender, ReplyTo, ResponseSender},
    shared::{Shared, inbox::Inbox},
    support::stop::stopping,
    telemetry::{metrics::Metrics, vitals::Vitals},
};

/// The open requests of a node, and the results that have not left yet.
pub(super) struct ResponseDispatcher {
    inbox: Arc<Inbox>,
    metrics: Arc<Metrics>,
    vitals: Arc<Vitals>,
    /// Requests to skip before the next sample.
    until_next_sample: u32,
    pending: PendingRequests,
    slow: SlowRequests,
    /// Streams with results that are not flushed yet.
    unflushed_streams: Vec<Arc<ResponseSender>>,
    /// Results of single calls. They leave after all other outputs, so that another member of the host sees the turn's map.
    call_results: Vec<(CallSender, Result<Answer, Error>)>,
}

impl ResponseDispatcher {
    pub(super) fn new(shared: &Shared) -> Self {
        let (pending, slow, unflushed_streams, call_results) = Default::default();
        let inbox = Arc::clone(&shared.inbox);
        let metrics = Arc::clone(&shared.metrics);
        let vitals = Arc::clone(&shared.vitals);
        Self { inbox, metrics, vitals, until_next_sample: 0, pending, slow, unflushed_streams, call_results }
    }

    /// Number of requests that wait for the core.
    pub(super) fn outstanding(&self) -> usize {
        self.pending.len()
    }

    /// Gives a request its id, and returns it for the core.
    pub(super) fn register(&mut self, pending: PendingRequest, mut request: Request) -> Request {
        // Only some requests are sampled for the vitals. Each sample says how many to skip.
        self.until_next_sample = self.until_next_sample.checked_sub(1).unwrap_or_else(|| self.vitals.sample(&request));
        request.id = self.pending.add(pending);
        request
    }

    /// Takes the core's result for a request.
    pub(super) fn reply(&mut self, request: RequestId, result: Result<Answer, Error>, now: Time) {
        match self.pending.take(request) {
            Some(pending) => self.answer(pending, result, now),
            None => tracing::error!(%request, ?result, "got a response to a request that nobody is waiting for"),
        }
    }

    /// Ends the requests that wait for changes, because the node stops. They would keep their streams open for seconds.
    pub(super) fn end_polls(&mut self, now: Time) {
        self.pending.take_polls().into_iter().for_each(|poll| self.answer(poll, Err(stopping()), now));
        self.send();
    }

    /// Sends all results that are kept.
    pub(super) fn send(&mut self) {
        for sender in self.unflushed_streams.drain(..) {
            sender.flush();
        }
        for (call, result) in self.call_results.drain(..) {
            // The receiver may have stopped waiting.
            let _gone = call.send(result);
        }
    }

    /// Counts a result, and keeps it until [`Self::send`].
    pub(super) fn answer(&mut self, pending: PendingRequest, result: Result<Answer, Error>, now: Time) {
        let result = result.map_err(|error| self.inbox.for_caller(error));
        if pending.is_counted_here() {
            let took = Duration::from_micros(now.micros_since(pending.since));
            self.metrics.requests.record_response(pending.method, took, result.as_ref().err());
        }
        self.slow.record(&pending, now, result.is_ok(), &self.vitals);

        match pending.reply_to {
            ReplyTo::Stream(sender, operation, charge) => {
                if let Some(charge) = charge {
                    charge.settle(&result.clone().and_then(answer_to_wire));
                }
                // The stream is flushed once, at the end of the turn, so that its results share a message.
                if sender.answer(operation, result) {
                    self.unflushed_streams.push(sender);
                }
            }
            ReplyTo::Call(call) => self.call_results.push((call, result)),
            ReplyTo::Watch(poll) => poll.answer(result),
        }
    }
}
