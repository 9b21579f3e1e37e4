//! Decides when an HTTP/2 connection may be read, based on its frames (see `frames.rs`) and its bytes (see `bytes.rs`).
//!
//! Invariant: input that requests no useful work is read at a limited rate. Each connection has one allowance for
//! frames without data, and another for bytes that don't complete a message.
//!
//! A call that is reset immediately costs the sender nothing and bypasses the concurrent stream limit (CVE-2023-44487).
//! But well-behaved clients also send bursts of resets, when they cancel concurrent calls or when their deadlines
//! expire during a stall. Resets are therefore passed on in batches, each after the preceding calls were accepted.
//! Connections that send resets continuously share one rate limit.
//!
//! Opening a call costs the sender a few bytes and the node a task, and tasks run in FIFO order. Calls that outnumber
//! a connection's DATA frames are therefore passed on in batches too, and the port's connections take turns, one batch
//! at a time. Other tasks run between any two batches, so they never queue behind the whole flood. No timer is
//! involved, and a connection that has no other connection to take turns with opens its whole burst at once.

pub(crate) mod bytes;
pub(crate) mod frames;

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use prometheus::IntCounter;
use tokio::{
    io::ReadBuf,
    task::yield_now,
    time::{Instant, sleep},
};

use self::{
    bytes::{ByteLimiter, Traffic},
    frames::{FrameLimiter, FrameScan},
};
use crate::net::admission::{ConnectionState, Permit, Resource};

/// Number of RST_STREAM frames that are passed to the HTTP/2 library before reading from the connection pauses briefly.
const RESETS_PER_BATCH: usize = 32;
/// Maximum number of consecutive batches of RST_STREAM frames before a connection is throttled for flooding. This is
/// enough for a client to cancel all its concurrent calls a few times over.
const BURST_BATCHES_MAX: usize = 128;
/// Pause in reading between two batches of RST_STREAM frames. It gives the HTTP/2 server time to accept the calls that
/// arrived before the resets.
const RESET_BATCH_DELAY: Duration = Duration::from_millis(1);
/// Number of calls that a connection may open without sending data before it has to wait for its next turn.
const CALLS_PER_BATCH: usize = 32;
/// Replaces `CALLS_PER_BATCH` if no other connection is taking a turn. It covers all the streams of a connection.
const CALLS_PER_UNCONTENDED_BATCH: usize = 1_280;

/// Limits the rate at which an HTTP/2 connection may send control frames, stream resets, calls without data and
/// incomplete messages.
pub(crate) struct RateLimiter {
    connection: Arc<ConnectionState>,
    frame_limit: FrameLimiter,
    byte_limit: ByteLimiter,
    pause: Option<BoxFuture<'static, ()>>,
    /// A guard that includes this connection in its port's count of throttled connections. It is set while the
    /// connection is throttled, either for sending too many bytes without completing a message or for flooding
    /// RST_STREAM frames.
    throttled: Option<Permit>,
    /// Metric that counts the read pauses imposed on connections.
    slowed: IntCounter,
    /// Number of batches of RST_STREAM frames that were read since the socket last had no more data.
    reset_batches: usize,
    /// Bytes that were read from the socket but not yet passed to the HTTP/2 library, because a batch of RST_STREAM
    /// or HEADERS frames was full.
    buffered: Vec<u8>,
    is_http2: bool,
}

impl RateLimiter {
    /// Creates a rate limiter for a connection that has not sent anything yet.
    pub(crate) fn new(connection: Arc<ConnectionState>, slowed: IntCounter) -> Self {
        let now = Instant::now();
        let mut frame_limit = FrameLimiter::new(now);
        frame_limit.resets_left = RESETS_PER_BATCH;
        frame_limit.calls_left = CALLS_PER_BATCH;
        Self {
            connection,
            frame_limit,
            byte_limit: ByteLimiter::new(now),
            pause: None,
            throttled: None,
            slowed,
            reset_batches: 0,
            buffered: Vec::new(),
            is_http2: true,
        }
    }

    /// Stops parsing the connection's input as HTTP/2 frames, because it uses another protocol. From now on, only the
    /// limit on bytes applies to it.
    pub(crate) fn leave_http2(&mut self) {
        self.is_http2 = false;
    }

    /// Returns `Ready` if the connection may be read. Otherwise schedules the task to be woken when the pause is over.
    pub(crate) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(pause) = &mut self.pause {
                if pause.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
                self.pause = None;
            }

            let traffic = Traffic::of(&self.connection);
            let is_within = self.byte_limit.is_within_credit(&traffic);
            if is_within {
                self.throttled = None;
                if self.frame_limit.has_allowance() {
                    return Poll::Ready(());
                }
            } else if self.throttled.is_none() {
                self.throttled = Some(self.connection.charge(Resource::Throttled, 1));
                continue;
            }

            let now = Instant::now();
            match self.frame_limit.throttle_delay(now).max(self.byte_limit.throttle_delay(now, &traffic)) {
                None => return Poll::Ready(()),
                Some(pause) => {
                    self.slowed.inc();
                    self.pause = Some(Box::pin(sleep(pause)));
                }
            }
        }
    }

    /// Moves bytes that the rate limiter held back from an earlier socket read into `into`. Returns `false` if no bytes
    /// were moved.
    pub(crate) fn take_buffered(&mut self, into: &mut ReadBuf<'_>) -> bool {
        let fits = self.buffered.len().min(into.remaining());
        into.put_slice(&self.buffered[..fits]);
        self.buffered.drain(..fits);
        fits > 0
    }

    /// Records that the socket has no more data to read, and restarts the count of RST_STREAM frames. This is safe
    /// because the HTTP/2 server accepts all calls received so far before the next read.
    pub(crate) fn record_drained(&mut self) {
        self.frame_limit.resets_left = RESETS_PER_BATCH;
        self.reset_batches = 0;
    }

    /// Counts bytes read from the socket against the rate limits, and returns how many of them (at least one) may be
    /// passed to the server now. The rest is buffered for a later read.
    pub(crate) fn read(&mut self, bytes: &[u8]) -> usize {
        if !self.is_http2 {
            self.byte_limit.add_data(bytes.len());
            return bytes.len();
        }
        let FrameScan { bytes: passed, data_bytes } = self.frame_limit.read(bytes);
        self.byte_limit.add_data(data_bytes);
        if self.frame_limit.speaks_http2 {
            self.connection.set_speaks_http2();
        }
        if self.frame_limit.resets_left == 0 {
            self.end_reset_batch();
        } else if self.frame_limit.calls_left == 0 {
            self.end_call_batch();
        }
        if passed < bytes.len() {
            self.buffered.splice(..0, bytes[passed..].iter().copied());
        }
        passed
    }

    /// Pauses reading after a full batch of HTTP/2 RST_STREAM frames, and resets the count for the next batch.
    fn end_reset_batch(&mut self) {
        self.frame_limit.resets_left = RESETS_PER_BATCH;
        self.reset_batches += 1;

        let mut pause = RESET_BATCH_DELAY;
        if self.reset_batches > BURST_BATCHES_MAX {
            self.throttled = Some(self.connection.charge(Resource::Throttled, 1));
            self.slowed.inc();
            pause *= self.connection.port.held(Resource::Throttled) as u32;
        }
        self.pause = Some(Box::pin(sleep(pause)));
    }

    /// Takes a turn for the next batch of calls. Pauses reading if other connections are ahead in the queue.
    fn end_call_batch(&mut self) {
        let queue = Arc::clone(&self.connection.port.call_batches);
        let uncontended = Arc::clone(&queue).try_lock_owned();
        let must_wait = uncontended.is_err();

        // The turn needs its own task. hyper retries a pending read without yielding, which would end the turn early,
        // and stops reading while its writes are blocked, which would keep the lock from the other connections.
        let turn = tokio::spawn(async move {
            let _first = if let Ok(first) = uncontended { first } else { queue.lock_owned().await };
            yield_now().await;
        });
        self.pause = must_wait.then(|| turn.map(drop).boxed());
        self.frame_limit.calls_left = if must_wait { CALLS_PER_BATCH } else { CALLS_PER_UNCONTENDED_BATCH };
    }

    /// Records bytes sent to the client. Sending data raises the number of HTTP/2 control frames that the client may
    /// send unthrottled.
    pub(crate) fn record_sent(&mut self, bytes: usize) {
        self.frame_limit.record_sent(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::poll_fn,
        sync::atomic::{AtomicUsize, Ordering},
        task::Waker,
    };

    use super::*;
    use crate::{
        net::admission::{PortMemory, UNREAD_BYTES_MAX},
        telemetry::metrics::UnreadCounters,
    };

    const CALLS: usize = 1_280;
    const HEADERS_FRAME: [u8; 10] = [0, 0, 1, 1, 4, 0, 0, 0, 1, 7];
    const DATA_FRAME: [u8; 10] = [0, 0, 1, 0, 1, 0, 0, 0, 1, 7];

    fn port() -> Arc<PortMemory> {
        PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered())
    }

    /// Returns the rate limiter of a new connection that has sent its preface.
    fn connect(port: &Arc<PortMemory>) -> RateLimiter {
        let mut limiter = RateLimiter::new(ConnectionState::open(port, None), IntCounter::new("n", "n").unwrap());
        limiter.read(&[0; 24]);
        limiter
    }

    /// Passes all of `input` through `limiter`, and adds the number of bytes to `passed` after each read.
    async fn receive(limiter: &mut RateLimiter, mut input: Vec<u8>, passed: &AtomicUsize) {
        let mut bytes = passed_by(limiter, &input, passed);
        while bytes < input.len() {
            // hyper retries a pending read after each call that it accepts, without yielding in between.
            poll_fn(|context| {
                let _first = limiter.poll_ready(context);
                limiter.poll_ready(context)
            })
            .await;
            input.truncate(input.len() - bytes);
            assert!(limiter.take_buffered(&mut ReadBuf::new(&mut input)));
            bytes = passed_by(limiter, &input, passed);
        }
    }

    fn passed_by(limiter: &mut RateLimiter, input: &[u8], passed: &AtomicUsize) -> usize {
        let bytes = limiter.read(input);
        passed.fetch_add(bytes, Ordering::Relaxed);
        bytes
    }

    #[tokio::test(start_paused = true)]
    async fn other_tasks_run_between_the_batches_of_a_flood_of_calls() {
        const CONNECTIONS: usize = 100;
        let port = port();
        let passed = Arc::new(AtomicUsize::new(0));
        for _ in 0..CONNECTIONS {
            let mut limiter = connect(&port);
            let passed = Arc::clone(&passed);
            tokio::spawn(async move { receive(&mut limiter, HEADERS_FRAME.repeat(CALLS), &passed).await });
        }

        let bystander = tokio::spawn(async move {
            let calls = || passed.load(Ordering::Relaxed) / HEADERS_FRAME.len();
            assert!(calls() <= CALLS + CONNECTIONS * CALLS_PER_BATCH, "{} calls were ahead of a new client", calls());
            // The last connection to finish has no contention, and may open the rest of its calls at once.
            while calls() < (CONNECTIONS - 1) * CALLS {
                let before = calls();
                yield_now().await;
                assert!(calls() - before <= 2 * CALLS_PER_BATCH, "{} calls in a row", calls() - before);
            }
        });
        bystander.await.unwrap();
    }

    /// Returns a burst of calls in which all HEADERS frames precede the DATA frames.
    fn burst() -> Vec<u8> {
        [HEADERS_FRAME.repeat(CALLS), DATA_FRAME.repeat(CALLS)].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn an_uncontended_burst_is_not_paused() {
        assert!(receive(&mut connect(&port()), burst(), &AtomicUsize::new(0)).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_waits_neither_for_a_timer_nor_for_connections_that_are_not_being_read() {
        let port = port();
        let mut blocked = [connect(&port), connect(&port)];
        for limiter in &mut blocked {
            limiter.read(&burst());
            let _paused = limiter.poll_ready(&mut Context::from_waker(Waker::noop()));
        }

        let began = Instant::now();
        let mut limiter = connect(&port);
        tokio::time::timeout(Duration::from_secs(1), receive(&mut limiter, burst(), &AtomicUsize::new(0)))
            .await
            .unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);

        // Once the connection has sent messages, its bursts are not split into batches.
        for _ in 0..3 {
            assert_eq!(limiter.read(&burst()), burst().len());
        }
    }
}
