//! Serves one socket. A single task reads its requests, runs its calls and streams, and writes their frames.
//!
//! Invariant: a socket is not read while its writes are blocked, so its calls, responses and pongs can't pile up.

mod caller;
mod calls;
mod chains;
pub(super) mod connection;
mod hello;
mod keys;
mod outbox;
mod publish;
mod room;
mod streams;
mod topics;
mod transact;

use std::{
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_websockets::{CloseCode, Message};

use self::{
    caller::Caller,
    calls::StartedJob,
    connection::{Connection, Io},
};
use super::{
    hub::{AdmittedSocket, account::Charge, socket::CloseReason, tickets::Ticket, users::BURST},
    protocol::{BEAT, BEAT_BEFORE_CLOSE, LEAVE},
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// A socket is closed if the server reads no message from it for this long.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long the server keeps accepting a socket's calls after sending it the `leave` notification.
const LEAVE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a draining server waits for a blocked socket to accept its final responses.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a socket's in-flight calls have to finish after its access ticket becomes invalid.
const FINAL_CALLS_TIMEOUT: Duration = Duration::from_secs(3);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of messages read from one socket before yielding to other sockets.
const READS_PER_POLL_MAX: usize = 16;
/// Maximum rate at which the server reads messages and bytes from a socket, as a multiple of the per-user rate limits.
/// Calls above the user's limits are rejected, and this factor bounds the work spent on those rejections and on
/// responding to pings.
const INTAKE_FACTOR: usize = 10;

const ONLY_TEXT: CloseReason = CloseReason::ByServer(CloseCode::UNSUPPORTED_DATA, "send JSON in text frames");
use crate::support::rate_bucket::RateBucket;

/// A future that runs within a socket's task: a call, a stream or a timer.
type Job = LocalBoxFuture<'static, ()>;

/// Serves a socket from the WebSocket upgrade until it closes. The handshake and closing steps are boxed to keep the
/// future of an idle socket small.
pub(super) async fn run(admitted: AdmittedSocket, io: Box<dyn Io>, has_origin: bool) {
    let mut connection = Connection::new(io, hello::BYTES_MAX);
    let handshake_result = Box::pin(hello::handshake(&admitted, &mut connection, has_origin)).await;
    let ending = match handshake_result {
        Ok((caller, ticket)) => {
            let mut session = Session::new(caller, ticket);
            let ending = poll_fn(|context| session.poll(&mut connection, context)).await;
            log_close(&admitted, ending);
            if matches!(ending, CloseReason::ByServer(code, _) if code == CloseCode::POLICY_VIOLATION) {
                Box::pin(session.finish_calls(&mut connection)).await;
            }
            session.caller.outbox.move_to(&mut connection);
            ending
        }
        Err(ending) => ending,
    };

    // Skip the graceful close for a stuck client: it wouldn't read the close frame, and the queued frames must free
    // their memory now.
    if admitted.socket.blocked_since.get().is_none_or(|since| since.elapsed() < Duration::from_secs(1)) {
        Box::pin(connection.close(ending)).await;
    }
}

fn log_close(admitted: &AdmittedSocket, ending: CloseReason) {
    if let CloseReason::ByServer(code, reason) = ending
        && code != CloseCode::SERVICE_RESTART
    {
        log_refusal(admitted, reason);
    }
}

fn log_refusal(AdmittedSocket { hub, socket }: &AdmittedSocket, reason: &str) {
    hub.log_refusal(socket.address, socket.user.get().map_or("", String::as_str), reason);
}

struct Session {
    caller: Rc<Caller>,
    /// The socket's running streams and timers.
    jobs: FuturesUnordered<Job>,
    calls: FuturesUnordered<Job>,
    last_received: Instant,
    read_buffer: Charge,
    message_intake: RateBucket,
    byte_intake: RateBucket,
    /// A timer that pauses reading from the socket while the client exceeds the message rate limit (`message_intake`)
    /// or the byte rate limit (`byte_intake`).
    intake_throttle: Option<Pin<Box<Sleep>>>,
}

impl Session {
    fn new(caller: Rc<Caller>, ticket: Ticket) -> Self {
        let jobs = FuturesUnordered::<Job>::new();
        let holder = caller.clone();
        jobs.push(Box::pin(async move { ticket.enforce(&holder.socket, &holder.rights).await }));
        jobs.push(Box::pin(send_heartbeats(caller.clone())));
        jobs.push(Box::pin(leave(caller.clone())));

        let limits = &caller.hub.limits;
        Self {
            jobs,
            calls: FuturesUnordered::new(),
            last_received: Instant::now(),
            read_buffer: caller.socket.memory.charge(0),
            message_intake: RateBucket::new(limits.user_calls_per_sec.saturating_mul(INTAKE_FACTOR), BURST),
            byte_intake: RateBucket::new(limits.user_bytes_per_sec.saturating_mul(INTAKE_FACTOR), BURST),
            intake_throttle: None,
            caller,
        }
    }

    fn poll(&mut self, connection: &mut Connection, context: &mut Context<'_>) -> Poll<CloseReason> {
        if let Poll::Ready(ending) = self.caller.socket.poll_ending(context) {
            return Poll::Ready(ending);
        }
        // This check must come before reading. A server that was frozen must not run a publish that its client resent
        // elsewhere so long ago that the id has left the topic's deduplication window.
        let now = Instant::now();
        if now - self.last_received >= IDLE_TIMEOUT {
            return Poll::Ready(CloseReason::ByServer(
                CloseCode::GOING_AWAY,
                "the socket was unresponsive or blocked for a minute",
            ));
        }

        if self.caller.socket.is_readable(now) {
            if let Poll::Ready(ending) = self.poll_requests(connection, context) {
                return Poll::Ready(ending);
            }
            self.read_buffer.set(connection.grown_bytes());
        }

        while self.calls.poll_next_unpin(context) == Poll::Ready(Some(())) {}
        while self.jobs.poll_next_unpin(context) == Poll::Ready(Some(())) {}
        self.poll_frames(connection, context)
    }

    /// Winds down a socket that is being closed. Stops its streams, and waits a limited time for its in-flight calls.
    /// If they all finish, notifies the client that any requests still without a response were never executed. The
    /// client can safely retry those with a new access ticket.
    async fn finish_calls(&mut self, connection: &mut Connection) {
        self.jobs.clear();
        let answering = poll_fn(|context| {
            while self.calls.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            let is_over = self.calls.is_empty() || self.poll_frames(connection, context).is_ready();
            if is_over { Poll::Ready(()) } else { Poll::Pending }
        });
        _ = timeout(FINAL_CALLS_TIMEOUT, answering).await;

        if self.calls.is_empty() {
            self.caller.outbox.push(Message::text(BEAT_BEFORE_CLOSE));
        }
    }

    /// Reads requests from the socket and starts their calls or streams.
    fn poll_requests(&mut self, connection: &mut Connection, context: &mut Context<'_>) -> Poll<CloseReason> {
        for _ in 0..READS_PER_POLL_MAX {
            if let Some(pause) = &mut self.intake_throttle {
                ready!(pause.as_mut().poll(context));
                self.intake_throttle = None;
            }

            match ready!(connection.poll_receive(context)) {
                Ok(message) if message.is_text() => match calls::start(&self.caller, message.as_payload()) {
                    Some(StartedJob::Call(call)) => self.calls.push(call),
                    Some(StartedJob::Stream(stream)) => self.jobs.push(stream),
                    None => {}
                },
                Ok(message) if message.is_binary() => return Poll::Ready(ONLY_TEXT),
                Ok(_) => {}
                Err(ending) => return Poll::Ready(ending),
            }
            self.last_received = Instant::now();

            let bytes = connection.take_read_bytes();
            if !self.caller.rights.all {
                self.message_intake.spend(1);
                self.byte_intake.spend(bytes);
                let pause = self.message_intake.delay().max(self.byte_intake.delay());
                self.intake_throttle = pause.map(|pause| Box::pin(sleep(pause)));
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Writes the frames in the outbox to the connection, and tracks whether the socket is blocked.
    fn poll_frames(&self, connection: &mut Connection, context: &mut Context<'_>) -> Poll<CloseReason> {
        let caller = &self.caller;
        let blocked_since = &caller.socket.blocked_since;
        caller.outbox.move_to(connection);
        match connection.poll_flush(context) {
            Poll::Ready(Err(ending)) => return Poll::Ready(ending),
            Poll::Ready(Ok(())) => {
                caller.outbox.mark_flushed();
                if blocked_since.take().is_some() {
                    context.waker().wake_by_ref();
                }
            }
            Poll::Pending => blocked_since.update(|since| since.or_else(|| Some(Instant::now()))),
        }
        Poll::Pending
    }
}

/// Periodically sends a ping and a heartbeat notification. Each one also wakes the session, which then checks its idle
/// timeout.
async fn send_heartbeats(caller: Rc<Caller>) {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        caller.outbox.push(Message::ping(""));
        caller.outbox.push(Message::text(BEAT));
    }
}

async fn leave(caller: Rc<Caller>) {
    caller.hub.wait_for_drain_turn().await;
    caller.outbox.push(Message::text(LEAVE));
    sleep(LEAVE_GRACE_PERIOD).await;
    caller.is_drained.set(true);

    while caller.unanswered.used() > 0 {
        sleep(DRAIN_POLL_INTERVAL).await;
    }
    let answered = Instant::now();
    while caller.socket.blocked_since.get().is_some() && answered.elapsed() < FINAL_FLUSH_TIMEOUT {
        sleep(DRAIN_POLL_INTERVAL).await;
    }
    caller.socket.close(CloseCode::SERVICE_RESTART, "the server is shutting down; connect to another");
}
