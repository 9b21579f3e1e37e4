//! A gRPC stream that multiplexes several watches. Watches with pending updates are served round-robin, one response
//! each.
//!
//! Invariant: after a `FAILED` response, the stream no longer has a watch with that id.
//!
//! A separate task reads requests even while the client isn't reading responses. The queued requests then count towards
//! the client's unread responses.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{AbortHandle, Abortable, BoxStream, SelectAll},
};
use kv_core::error::Error;
use kv_proto::v1;
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::{
    access::Caller,
    api::gateway::{Gateway, wait_for_revocation},
    convert::{error_to_status, failure_to_wire},
    net::{
        admission::{Permit, Resource},
        replies::mailbox::Backlog,
    },
    support::stop::stopping,
    telemetry::metrics::Method,
};

/// Estimated memory overhead of a queued watch request in bytes, in addition to its encoded size.
const REQUEST_BYTES: usize = 256;

/// A queued watch request, or the error that terminated the request stream. Boxed because the channel allocates space
/// for 32 items at a time.
type QueuedRequest = Box<Result<(v1::WatchRequest, Permit), Status>>;

/// The merged response stream of all watches that a client multiplexes on one gRPC call.
pub(super) struct WatchStream {
    gateway: Gateway,
    caller: Caller,
    backlog: Arc<Backlog>,
    /// Incoming watch requests. `None` once the client has finished sending.
    requests: Option<mpsc::UnboundedReceiver<QueuedRequest>>,
    watches: SelectAll<Abortable<BoxStream<'static, v1::WatchResponse>>>,
    ids: BTreeMap<u64, AbortHandle>,
    closing: BoxFuture<'static, ()>,
    revoked: BoxFuture<'static, Error>,
    state: State,
}

enum State {
    Open,
    /// The client lost a permission. Each watch on the stream may first report its own error, if it is affected. The
    /// whole stream then fails with the stored error.
    Revoked(Error),
    Ended,
}

/// Copies a request's byte fields, so that the request doesn't keep the message's buffer alive. Unknown fields can make
/// that buffer far larger than the request.
fn detached(mut request: v1::WatchRequest) -> v1::WatchRequest {
    let bounds = request.range.iter_mut().flat_map(|range| [&mut range.prefix, &mut range.from, &mut range.to]);
    for field in bounds.chain([&mut request.after]) {
        *field = Bytes::copy_from_slice(field);
    }
    request
}

impl WatchStream {
    /// Opens a watch stream and spawns the task that reads its requests.
    pub(super) fn open(gateway: Gateway, caller: Caller, mut inbound: Streaming<v1::WatchRequest>) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        let connection = gateway.connection_of(&caller);
        let backlog = Backlog::new(&connection);
        tokio::spawn(async move {
            let read = async {
                while let Some(request) = inbound.message().await.transpose() {
                    let bytes = request.as_ref().map_or(0, |request| REQUEST_BYTES + request.encoded_len());
                    let request =
                        request.map(|request| (detached(request), connection.charge(Resource::BufferedFeeds, bytes)));
                    if sender.send(Box::new(request)).is_err() || bytes == 0 {
                        return;
                    }
                }
            };
            tokio::select! {
                () = sender.closed() => {}
                () = read => {}
            }
        });
        let closing = gateway.shared().lifecycle.closing.clone().cancelled_owned().boxed();
        let revoked = wait_for_revocation(gateway.shared(), &caller);
        let watches = SelectAll::new();
        let ids = BTreeMap::new();
        Self { gateway, caller, backlog, requests: Some(requests), watches, ids, closing, revoked, state: State::Open }
    }

    /// Starts or cancels the watch that the request identifies.
    fn handle_request(&mut self, request: v1::WatchRequest) -> Result<(), Error> {
        let id = request.id;
        let earlier = self.ids.remove(&id).inspect(AbortHandle::abort);
        if request.cancel {
            return Ok(());
        }
        if earlier.is_some() {
            let error = Error::invalid(format!(
                "two watches on the stream have the id {id}, so both were canceled; use unique ids"
            ));
            return Err(self.gateway.shared().metrics.requests.record_refusal(Method::Watch, error));
        }
        let watch = self.gateway.watch(Arc::clone(&self.backlog), self.caller.clone(), request)?;
        let responses = watch.map(move |result| result.unwrap_or_else(|error| failure_to_wire(id, &error))).boxed();
        let (handle, registration) = AbortHandle::new_pair();
        self.watches.push(Abortable::new(responses, registration));
        self.ids.insert(id, handle);
        Ok(())
    }

    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<v1::WatchResponse, Status>>> {
        if self.closing.poll_unpin(context).is_ready() {
            return Poll::Ready(Some(Err(error_to_status(&stopping()))));
        }
        if let State::Open = self.state
            && let Poll::Ready(error) = self.revoked.poll_unpin(context)
        {
            self.state = State::Revoked(error);
        }

        while let State::Open = self.state
            && let Some(requests) = &mut self.requests
            && let Poll::Ready(request) = requests.poll_recv(context)
        {
            match request.map(|boxed| *boxed).transpose()? {
                Some((request, _unread)) => {
                    let id = request.id;
                    if let Err(error) = self.handle_request(request) {
                        return Poll::Ready(Some(Ok(failure_to_wire(id, &error))));
                    }
                }
                None => self.requests = None,
            }
        }

        match (self.watches.poll_next_unpin(context), &self.state) {
            (Poll::Ready(Some(response)), _) => {
                if response.news() == v1::WatchNews::Failed {
                    self.ids.remove(&response.id);
                }
                Poll::Ready(Some(Ok(response)))
            }
            (_, State::Revoked(error)) => Poll::Ready(Some(Err(error_to_status(error)))),
            (Poll::Ready(None), _) if self.requests.is_none() => Poll::Ready(None),
            _ => Poll::Pending,
        }
    }
}

impl Stream for WatchStream {
    type Item = Result<v1::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let State::Ended = self.state {
            return Poll::Ready(None);
        }
        let polled = self.poll_response(context);
        if let Poll::Ready(None | Some(Err(_))) = polled {
            self.state = State::Ended;
            self.watches.clear();
        }
        polled
    }
}
