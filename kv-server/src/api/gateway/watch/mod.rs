//! Drives a watch: sends the polls that its [`Watcher`] requests, and feeds it the responses from its [`Mailbox`].
//!
//! New polls are sent only after the client has consumed all updates from the responses received so far. Polls for
//! other nodes go through the [`Outbox`].
//!
//! Invariant: the start of a watch is driven by a separate task, not by the client's reads. A stalled client therefore
//! never holds a [`StartLimiter`] permit that other watches need.

mod lanes;
mod outbox;
mod start_limiter;

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{
    StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use kv_core::{
    error::{Error, ErrorKind},
    io::Answer,
    types::{Epoch, UserId},
    watch::{Changes, News, Start, WatchOptions, WatchToken, Watcher},
};
use kv_proto::v1;
use tokio::{sync::oneshot, time::sleep};

use self::{
    lanes::Lanes,
    outbox::{Outbox, OutgoingPoll, WindowKey},
    start_limiter::StartLimiter,
};
use super::{
    reader::{self, RangeReader, Source},
    relay::{Recipient, RemoteOperation, forwarder},
};
use crate::{
    access::Caller,
    convert::{changes_from_wire, changes_request_to_wire, news_to_wire, unexpected_answer, watch_from_wire},
    net::replies::mailbox::{Backlog, BacklogCharge, Mailbox, MailboxItem, Poll},
    shared::Shared,
    support::{clock, stop::stopping},
    telemetry::metrics::Method,
};

/// Number of bytes of a watch's resume token that count as one shard towards the limit on watched shards. This bounds
/// the token's size, because a client could otherwise craft a huge token with a key for each of many hash ranges.
const TOKEN_BYTES_PER_SHARD: usize = 1024;

type UpdateBatch = Vec<(News, WatchToken)>;

/// State shared by all watches of a gateway.
pub(super) struct WatchDriver {
    shared: Arc<Shared>,
    polls: Lanes,
    outbox: Outbox,
    start_limiter: StartLimiter,
}

struct OpenWatch {
    driver: Arc<WatchDriver>,
    reader: RangeReader,
    id: u64,
    stage: Stage,
    mailbox: Arc<Mailbox>,
    /// The watch updates that the client hasn't consumed yet. The memory that they use is tracked in `memory_charge`.
    updates: std::vec::IntoIter<(News, WatchToken)>,
    memory_charge: Option<BacklogCharge>,
    /// The watch's polls that must be resent once there is memory for their responses.
    polls_to_retry: FuturesUnordered<BoxFuture<'static, Box<Poll>>>,
    /// When the watch was requested. Cleared once the first response is recorded in the metrics.
    requested_at: Option<Instant>,
}

enum Stage {
    /// The watch is starting. A background task drives the watcher, and sends it back through this receiver along with
    /// its first updates. Dropping the receiver cancels the task.
    Starting(oneshot::Receiver<Result<(Watcher, UpdateBatch), Error>>),
    Running(Watcher),
}

impl WatchDriver {
    pub(super) fn new(shared: &Arc<Shared>) -> Arc<Self> {
        let (polls, outbox, start_limiter) = Default::default();
        Arc::new(Self { shared: Arc::clone(shared), polls, outbox, start_limiter })
    }

    /// Admits and opens a watch, and returns its stream of responses.
    pub(super) fn open(
        self: &Arc<Self>,
        backlog: Arc<Backlog>,
        caller: Caller,
        request: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Error>>, Error> {
        let shared = &self.shared;
        let id = request.id;
        let keys_only = request.keys_only;
        let options = WatchOptions { keys_only, catch_up: request.catch_up };
        let token_bytes = request.after.len();

        let (range, start) = watch_from_wire(request)?;
        let map = shared.view.known_map()?;
        let (reader, revoked, line) = RangeReader::admit(shared, caller, Method::Watch.label(), range.clone())?;

        // A watch has one request in flight for each arc in its token, and a client can craft a token with any number
        // of arcs.
        let in_token = if let Start::After(token) = &start { token.arcs() } else { 0 };
        let arcs = range.arcs(map.map());
        let followed = arcs.len().max(in_token).max(token_bytes / TOKEN_BYTES_PER_SHARD);
        let begun =
            Watcher::new(range.clone(), start, options, shared.identity.cluster_id(), &map).and_then(|watcher| {
                Ok((watcher, shared.clients.watches.admit(reader.user, range, keys_only, backlog, followed)?))
            });
        // A watch may stay open for days, so complete its audit line now.
        if let Some(line) = line {
            line.end(begun.as_ref().err());
        }
        let (mut watcher, mailbox) = begun?;

        self.polls.retain(&map);
        shared.metrics.requests.record_received(1, false);
        let updates = watcher.started().into_iter();

        let stage = if updates.len() > 0 {
            Stage::Running(watcher)
        } else {
            let only = if let [arc] = arcs[..] { map.row_at(arc.first).map(|row| row.shard) } else { None };
            let driver = Arc::clone(self);
            let user = reader.user;
            let mailbox = Arc::clone(&mailbox);
            let (mut sender, started) = oneshot::channel();
            tokio::spawn(async move {
                let result = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    result = driver.start_limiter.run_limited(only, followed, driver.first_updates(user, &mailbox, &mut watcher)) => result,
                };
                // The watch may already have been dropped.
                let _gone = sender.send(result.map(|updates| (watcher, updates)));
            });
            Stage::Starting(started)
        };

        let watch = OpenWatch {
            driver: Arc::clone(self),
            reader,
            id,
            stage,
            mailbox,
            updates,
            memory_charge: None,
            polls_to_retry: FuturesUnordered::new(),
            requested_at: Some(Instant::now()),
        };
        Ok(reader::items(watch, revoked))
    }

    /// Sends polls and processes their responses until the watch has started, and returns its first updates. Until the
    /// watch has started, poll responses contain no events.
    async fn first_updates(
        self: &Arc<Self>,
        user: UserId,
        mailbox: &Arc<Mailbox>,
        watcher: &mut Watcher,
    ) -> Result<UpdateBatch, Error> {
        loop {
            match mailbox.take() {
                Some(MailboxItem::Answer(id, result, _)) => {
                    let updates = self.handle_response(mailbox, watcher, id, result)?;
                    if !updates.is_empty() {
                        return Ok(updates);
                    }
                }
                Some(MailboxItem::Retry(poll)) => self.send(user, Duration::ZERO, poll),
                None => {
                    self.send_polls(user, mailbox, watcher)?;
                    mailbox.until_non_empty().await;
                }
            }
        }
    }

    /// Passes the result of the poll `id` to the watcher, and returns the resulting updates.
    fn handle_response(
        &self,
        mailbox: &Mailbox,
        watcher: &mut Watcher,
        id: u64,
        result: Result<Option<Box<Changes>>, Error>,
    ) -> Result<UpdateBatch, Error> {
        // Time during which this node held polls back must not count towards a shard's failure timeout. Progress
        // notifications are scheduled by the real time.
        let now = if matches!(result, Ok(Some(_))) { clock::now() } else { mailbox.time_excluding_holds(clock::now()) };
        watcher.handle_response(id, result.map(|found| found.map(|boxed| *boxed)), &*self.shared.view.known_map()?, now)
    }

    /// Sends a poll for changes for each of the watch's hash ranges that doesn't already have a poll in flight.
    fn send_polls(self: &Arc<Self>, user: UserId, mailbox: &Arc<Mailbox>, watcher: &mut Watcher) -> Result<(), Error> {
        for ask in watcher.next_calls(&*self.shared.view.known_map()?, self.shared.identity.node()) {
            self.send(user, Duration::from_micros(ask.backoff_micros), Poll::new(mailbox, ask));
        }
        Ok(())
    }

    /// Sends a watch poll after the delay `pause`. The response is queued in the watch's mailbox, even if the client
    /// isn't currently reading.
    fn send(self: &Arc<Self>, user: UserId, pause: Duration, poll: Box<Poll>) {
        if !pause.is_zero() {
            let driver = Arc::clone(self);
            tokio::spawn(async move {
                sleep(pause).await;
                if poll.is_watch_open() {
                    driver.send(user, Duration::ZERO, poll);
                }
            });
        } else if poll.node == self.shared.identity.node() {
            self.shared.inbox.poll(poll);
        } else {
            let shards = self.shared.view.known_map().map_or(1, |map| map.map().shards.len());
            if let Some(sent) = self.outbox.acquire_or_queue(OutgoingPoll { user, poll }, shards, clock::now()) {
                Arc::clone(self).send_remote(sent);
            }
        }
    }

    /// Sends a watch poll to a remote replica. The poll must already hold a slot in that replica's flow control window.
    /// Once the poll is answered or has held the slot for too long, the slot passes to the next queued poll.
    fn send_remote(self: Arc<Self>, outgoing: OutgoingPoll) {
        let OutgoingPoll { user, poll } = outgoing;
        tokio::spawn(async move {
            let result = {
                let line = WindowKey::of(&poll);
                let mut asked = pin!(self.ask_remote(user, &poll));
                let early = tokio::select! {
                    biased;
                    result = &mut asked => Some(result),
                    () = line.slot_timeout() => None,
                };
                if let Some(next) = self.outbox.release(line, clock::now()) {
                    Arc::clone(&self).send_remote(next);
                }
                match early {
                    Some(result) => result,
                    None => asked.await,
                }
            };
            poll.answer(result);
        });
    }

    async fn ask_remote(&self, user: UserId, poll: &Poll) -> Result<Answer, Error> {
        let shared = &self.shared;
        let node = poll.node;
        let lane = self.polls.forwarder_for(node, || forwarder(shared))?;
        let call = v1::op::Operation::Changes(changes_request_to_wire(poll.changes()));
        // The remote node responds after at most half of this timeout.
        let timeout = Duration::from_micros(poll.deadline_micros.into());
        let remote = RemoteOperation { to: node, shard: poll.shard, user, call, timeout, fails_if_unresponsive: false };
        // Only the leader can start a watch, so that request may be relayed. Later polls aren't: any replica can serve
        // them, and a relay's stream is shared with ordinary calls, so a long poll must not wait on it.
        let sent = if poll.changes().after.is_none() {
            remote.send(Epoch(0), shared, &lane).await
        } else {
            remote.send_to(node, Recipient::Replica(Epoch(0)), shared, &*shared.view.known_map()?, &lane).await
        };
        match sent? {
            v1::result::Result::Changes(changes) => changes_from_wire(changes, &poll.changes()).map(Answer::Changes),
            _ => Err(unexpected_answer()),
        }
    }
}

impl Source for OpenWatch {
    type Item = v1::WatchResponse;

    fn reader(&self) -> &RangeReader {
        &self.reader
    }

    async fn next(&mut self) -> Result<Option<v1::WatchResponse>, Error> {
        loop {
            self.reader.wait_for_byte_quota().await;
            if let Some(response) = self.response()? {
                return Ok(Some(response));
            }
            match &mut self.stage {
                Stage::Starting(started) => {
                    let (watcher, updates) = started.await.map_err(|_| stopping())??;
                    self.stage = Stage::Running(watcher);
                    self.updates = updates.into_iter();
                }
                Stage::Running(watcher) => {
                    let driver = &self.driver;
                    let user = self.reader.user;
                    driver.send_polls(user, &self.mailbox, watcher)?;
                    tokio::select! {
                        biased;
                        Some(poll) = self.polls_to_retry.next() => driver.send(user, Duration::ZERO, poll),
                        () = self.mailbox.until_non_empty() => {}
                    }
                }
            }
        }
    }

    fn end(&mut self, error: Option<&Error>) {
        self.record_response(error);
    }
}

impl OpenWatch {
    /// Returns the next response for the client from the poll results received so far, or `None` if there is none yet.
    fn response(&mut self) -> Result<Option<v1::WatchResponse>, Error> {
        loop {
            if let Some((news, token)) = self.updates.next() {
                if news == News::HistoryLost {
                    self.driver.shared.clients.watches.histories_lost.inc();
                }
                let response = news_to_wire(self.id, news, &token);
                let event_bytes: usize = response.events.iter().map(|event| event.key.len() + event.value.len()).sum();
                self.reader.authorize_and_charge(event_bytes + response.token.len())?;
                self.record_response(None);
                return Ok(Some(response));
            }

            self.updates = Default::default();
            self.memory_charge = None;
            let Stage::Running(watcher) = &mut self.stage else { return Ok(None) };
            match self.mailbox.take() {
                Some(MailboxItem::Answer(id, result, kept)) => {
                    self.updates = self.driver.handle_response(&self.mailbox, watcher, id, result)?.into_iter();
                    self.memory_charge = Some(kept);
                }
                Some(MailboxItem::Retry(poll)) => self.polls_to_retry.push(Box::pin(poll.until_reserved())),
                None => match watcher.progress() {
                    news if news.is_empty() => return Ok(None),
                    news => self.updates = news.into_iter(),
                },
            }
        }
    }

    /// Records the watch request's latency and outcome in the metrics. Only the first call has an effect.
    fn record_response(&mut self, error: Option<&Error>) {
        if let Some(since) = self.requested_at.take() {
            self.driver.shared.metrics.requests.record_response(Method::Watch, since.elapsed(), error);
        }
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.record_response(Some(&Error::not_applied(ErrorKind::Timeout, "the client stopped waiting")));
        self.mailbox.close();
    }
}
