//! Tracks the requests that the core is processing, and delivers their results at the end of each event loop turn.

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

/// Tracks a node's in-flight requests, and buffers their results until the end of the event loop turn.
pub(super) struct ResponseDispatcher {
    inbox: Arc<Inbox>,
    metrics: Arc<Metrics>,
    vitals: Arc<Vitals>,
    /// Number of requests to skip before the next one is sampled for the node's statistics.
    until_next_sample: u32,
    pending: PendingRequests,
    slow: SlowRequests,
    /// Batch streams that have buffered results and need to be flushed.
    unflushed_streams: Vec<Arc<ResponseSender>>,
    /// Buffered results of unary calls, which are sent last in each event loop iteration. The caller may be another
    /// node in this process, and must see any shard map update from that iteration before it gets its result.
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

    /// Returns the number of requests that are waiting for a result from the core.
    pub(super) fn outstanding(&self) -> usize {
        self.pending.len()
    }

    /// Registers a pending request, and returns the request with a newly assigned id for submission to the core.
    pub(super) fn register(&mut self, pending: PendingRequest, mut request: Request) -> Request {
        // Only sample some requests for the node's statistics. Each sample returns how many requests to skip.
        self.until_next_sample = self.until_next_sample.checked_sub(1).unwrap_or_else(|| self.vitals.sample(&request));
        request.id = self.pending.add(pending);
        request
    }

    /// Handles the core's result for the request with the given id.
    pub(super) fn reply(&mut self, request: RequestId, result: Result<Answer, Error>, now: Time) {
        match self.pending.take(request) {
            Some(pending) => self.answer(pending, result, now),
            None => tracing::error!(%request, ?result, "got a response to a request that nobody is waiting for"),
        }
    }

    /// Fails all long polls because the node is stopping. They would otherwise keep their streams open for several
    /// seconds.
    pub(super) fn end_polls(&mut self, now: Time) {
        self.pending.take_polls().into_iter().for_each(|poll| self.answer(poll, Err(stopping()), now));
        self.send();
    }

    /// Sends all buffered results to their streams and calls.
    pub(super) fn send(&mut self) {
        for sender in self.unflushed_streams.drain(..) {
            sender.flush();
        }
        for (call, result) in self.call_results.drain(..) {
            // The receiver may have stopped waiting.
            let _gone = call.send(result);
        }
    }

    /// Records metrics for a request's result, and buffers the result until [`Self::send`]. Results for watches are
    /// delivered immediately.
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
                // Flush the stream only once, at the end of the turn, so that its results share a message.
                if sender.answer(operation, result) {
                    self.unflushed_streams.push(sender);
                }
            }
            ReplyTo::Call(call) => self.call_results.push((call, result)),
            ReplyTo::Watch(poll) => poll.answer(result),
        }
    }
}
