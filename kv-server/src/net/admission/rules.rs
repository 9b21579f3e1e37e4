//! The limits on slots and memory, and the decision on each kind of demand.
//!
//! A demand for memory must pass two checks. Its connection must be within its *share*, which keeps any one client's
//! large responses from taking the node beyond three quarters of the limit. And the node must have
//! [capacity](PortMemory::take_turn), which keeps all clients together below the limit.

use std::{sync::atomic::Ordering, time::Duration};

use kv_core::{
    error::{Error, RETRY_IMMEDIATELY_MS, RETRY_LATER_MS, RETRY_MUCH_LATER_MS},
    scan::PAGE_BYTES_MAX,
};

use super::{
    ConnectionState, Demand, PortMemory, Resource,
    Resource::*,
    ledger::{BUFFERED, Ledger, UNSENT},
    memory::{NotReading, PAUSE_TIMEOUT},
    waiters::RECHECK_INTERVAL,
};
use crate::net::http2::{CALLS_MIN, streaming_calls_max};

/// Responses smaller than this never wait for memory, since the call itself already uses about as much.
pub(crate) const SMALL_VALUE_BYTES: usize = 4 * 1024;
/// Minimum size of a large response, and of a backlog of unsent responses.
const BACKLOG_BYTES: usize = 64 * 1024;
/// Memory that a scan fetches in one round, and that it holds while it is paused: a page, and entries for the next one.
pub(super) const SCAN_BYTES: usize = 2 * PAGE_BYTES_MAX;
/// Memory for scans, and again for feeds, that is always within a connection's share. It allows scans within scans.
const STREAM_SHARE_BYTES_MIN: usize = 2 * SCAN_BYTES;

/// Maximum number of streaming calls per port, not counting the first [`CALLS_MIN`] of each connection. Each call has
/// about 10 KiB of buffers that the memory limit doesn't account for. Watches have smaller buffers and are exempt.
const EXTRA_STREAMS_MAX: usize = 2_048;
/// Maximum number of concurrent scans per connection that open their own snapshot: half of a user's snapshot limit.
const SNAPSHOT_SCANS_MAX: usize = 128;
/// Maximum number of concurrent subscriptions and claims per port.
const TOPIC_READERS_MAX: usize = 1_024;
/// Maximum number of rejected calls per port whose bodies are being drained. Additional ones are reset immediately.
const DISCARDS_MAX: usize = 4_096;
/// Calls stop waiting for a slot that may be held indefinitely once none was released for this long. A waiting call
/// occupies an HTTP/2 stream, so calls that queue behind paused scans or watches would leave no streams for writes.
pub(super) const QUEUE_STALL_TIMEOUT: Duration = Duration::from_secs(2);

const STREAMS: &[Resource] = &[Streams, ExtraStreams, ExtraWatches];
const FEEDS: &[Resource] = &[UnsentFeeds, BufferedFeeds, ReservedFeeds];

/// Returns the overload error for a read that is rejected because there is no memory for its response.
pub(crate) fn no_memory_for_value() -> Error {
    Error::overloaded(
        "too many large values are waiting to be sent; read faster, or ask for fewer at once",
        RETRY_IMMEDIATELY_MS,
    )
}

/// Returns the overload error for a request that is rejected because there is no memory for its message or body.
pub(crate) fn no_memory_for_request() -> Error {
    Error::overloaded(
        "in-flight requests have used up the memory for clients; retry, with fewer at a time",
        RETRY_LATER_MS,
    )
}

/// What memory is needed for, which determines how long it will be held.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Response,
    Feed,
    NewScan,
    /// The next round of a running scan, which can only free its buffers by making progress.
    Round,
}

impl ConnectionState {
    /// Returns the resource and the amount with which `demand` is admitted, or `None` if it must wait.
    pub(super) fn grant(&self, demand: Demand) -> Option<(Resource, usize)> {
        let (own, port) = (&self.ledger, &self.port);
        let limit = port.bytes_max;
        let slot = |ledger: &Ledger, resource, max| (ledger.get(resource) < max).then_some((resource, 1));
        // A stream's smaller responses may go beyond the share for large ones, to get past its paused siblings.
        let admits_stream = |bytes, held, has_share_for_large: bool, purpose| {
            let has_share =
                if bytes < BACKLOG_BYTES { port.ledger.used() + bytes <= limit / 8 * 7 } else { has_share_for_large };
            bytes < SMALL_VALUE_BYTES
                || ((held < STREAM_SHARE_BYTES_MIN || has_share) && port.take_turn(bytes, purpose))
        };

        match demand {
            Demand::Stream { .. } if self.is_at_stream_limit(demand) => None,
            Demand::Stream { is_watch, .. } => slot(own, Streams, CALLS_MIN)
                .or(is_watch.then_some((ExtraWatches, 1)))
                .or(slot(&port.ledger, ExtraStreams, EXTRA_STREAMS_MAX)),
            Demand::Read => slot(own, Reads, CALLS_MIN),
            Demand::Write => slot(own, Writes, CALLS_MIN),
            Demand::Snapshot => slot(own, Snapshots, SNAPSHOT_SCANS_MAX),
            Demand::TopicReader => slot(&port.ledger, TopicReaders, TOPIC_READERS_MAX),
            Demand::LongPoll { slots } => slot(&port.ledger, LongPolls, slots),
            Demand::Discard => slot(&port.ledger, Discards, DISCARDS_MAX),

            // Bodies that have hardly begun must not block others, so they only reserve memory once requests are using
            // a third of the limit. Reservations then guarantee that some bodies complete.
            Demand::Body(_) if port.request_bytes() < limit / 3 => Some((ReservedBodies, 0)),
            Demand::Body(bytes) => {
                (port.ledger.get(ReservedBodies) + bytes <= limit / 3).then_some((ReservedBodies, bytes))
            }
            Demand::Value(bytes) => {
                port.admit_value(bytes, own.sum(&[UnsentReplies, ReservedValues])).then_some((ReservedValues, bytes))
            }
            // A paused client may need this message before it resumes its other feeds, for example to merge them.
            Demand::Feed(bytes) => {
                let eighths = if self.stalled_for() >= PAUSE_TIMEOUT { 7 } else { 6 };
                let has_share = port.ledger.used() + own.get(ReservedFeeds) + bytes <= limit / 8 * eighths;
                admits_stream(bytes, own.sum(FEEDS), has_share, Purpose::Feed).then_some((ReservedFeeds, bytes))
            }
            // Scans stop an eighth earlier than feeds, so that they leave memory for the connection's other streams.
            Demand::Scan(bytes) => {
                let held = own.sum(&[UnsentScans, BufferedScans, ReservedScans]);
                let has_share = port.is_below_shares(held.min(limit / 8));
                admits_stream(bytes, held, has_share, Purpose::NewScan).then_some((ReservedScans, bytes))
            }
            // While memory is scarce, scans fetch one at a time, and only need capacity for what they haven't reserved.
            Demand::Fetch { expected_bytes } => {
                let has_capacity = match port.ledger.get(ReservedFetches) {
                    0 => expected_bytes == 0 || port.take_turn(expected_bytes, Purpose::Round),
                    fetching => fetching < limit / 2 && port.take_turn(SCAN_BYTES, Purpose::Round),
                };
                has_capacity.then_some((ReservedFetches, SCAN_BYTES))
            }
        }
    }

    /// Checks whether `demand` is for a streaming call beyond the connection's limit. A proxy is exempt: it opens
    /// another connection when this one runs out of streams, so a rejection would only hurt its clients.
    fn is_at_stream_limit(&self, demand: Demand) -> bool {
        matches!(demand, Demand::Stream { is_proxied: false, .. })
            && self.ledger.sum(STREAMS) >= streaming_calls_max(self.port.bytes_max)
    }

    /// Fails if `demand` is for a slot that isn't worth waiting for, because none has been released for too long.
    pub(super) fn check_progress(&self, demand: Demand) -> Result<(), Error> {
        let resource = match demand {
            Demand::Stream { .. } => Streams,
            Demand::Snapshot => Snapshots,
            Demand::TopicReader => TopicReaders,
            _ => return Ok(()),
        };
        let last = self.last_progress(resource).map_or(0, |last| last.load(Ordering::Relaxed));
        if self.port.time_since(last) < QUEUE_STALL_TIMEOUT { Ok(()) } else { Err(self.no_slot(demand)) }
    }

    /// Returns the overload error for a call that gives up waiting for a slot.
    pub(super) fn no_slot(&self, demand: Demand) -> Error {
        let message = if matches!(demand, Demand::TopicReader) {
            format!("the node is at its limit of {TOPIC_READERS_MAX} subscriptions and claims; try another node")
        } else if self.is_at_stream_limit(demand) {
            format!(
                "the connection is at its limit of {} watches, scans, subscriptions and claims; open another channel, \
                 or put several watches on one stream",
                streaming_calls_max(self.port.bytes_max)
            )
        } else {
            return no_memory_for_request();
        };
        Error::overloaded(message, RETRY_MUCH_LATER_MS)
    }

    /// Checks whether a new call must be rejected, because requests have filled the port's memory and the connection
    /// already has its guaranteed number of such calls.
    pub(crate) fn rejects_call(&self, is_streaming: bool) -> bool {
        let streams = self.ledger.sum(STREAMS) + self.ledger.get(WaitingStreams);
        let calls = self.activity.open_calls.load(Ordering::Relaxed);
        let open = if is_streaming { streams } else { calls.saturating_sub(streams) };
        open >= CALLS_MIN && self.rejects_waiting_request(0)
    }

    /// Checks whether a call that is waiting for a slot must be rejected, because there is no memory for `bytes` more
    /// of its request.
    ///
    /// A small request is only rejected if other requests use much of the memory. Reads wait for memory for their
    /// responses, so a burst of reads must not cause the connection's next calls to be rejected.
    pub(crate) fn rejects_waiting_request(&self, bytes: usize) -> bool {
        let port = &self.port;
        port.ledger.used() + bytes > port.bytes_max / 4 * 3
            && (bytes >= SMALL_VALUE_BYTES || port.request_bytes() + bytes > port.bytes_max / 4)
    }

    /// Checks whether a call must be rejected after `received` bytes of its message, because the port is low on memory
    /// and the connection's other incomplete messages use much of it. Some of them therefore always complete.
    pub(crate) fn rejects_upload(&self, received: usize) -> bool {
        let limit = self.port.bytes_max;
        self.port.ledger.used() > limit / 4 * 3 && self.ledger.get(PartialBytes).saturating_sub(received) > limit / 32
    }
}

impl PortMemory {
    /// Decides whether a get may send a value of `bytes` bytes to a client with `unsent_bytes` of unsent responses. A
    /// client with a backlog may only use as much memory as it leaves free for the next client.
    pub(crate) fn admit_value(&self, bytes: usize, unsent_bytes: usize) -> bool {
        if bytes < SMALL_VALUE_BYTES || unsent_bytes + bytes < BACKLOG_BYTES {
            return true;
        }
        if unsent_bytes < BACKLOG_BYTES {
            self.take_turn(bytes, Purpose::Response)
        } else {
            self.is_below_shares(unsent_bytes + bytes)
        }
    }

    /// Decides whether a batch stream may send a scan page of `bytes` bytes, with `unsent_bytes` of unsent responses.
    /// A scanning client asks all shards at once, so it gets one page at a time while half of the limit is in use.
    pub(crate) fn admit_page(&self, bytes: usize, unsent_bytes: usize) -> bool {
        let is_within_share = unsent_bytes < PAGE_BYTES_MAX / 2 || self.bytes() + bytes <= self.bytes_max / 2;
        bytes < BACKLOG_BYTES || (is_within_share && self.take_turn(bytes, Purpose::Response))
    }

    /// Checks whether `bytes` more would stay within the memory that clients with a backlog may use.
    fn is_below_shares(&self, bytes: usize) -> bool {
        self.ledger.committed() + bytes <= self.bytes_max / 4 * 3
    }

    /// Decides whether the node has capacity for `bytes` more. While memory is scarce, a success uses up a turn.
    ///
    /// Part of the limit is kept free for what can't wait. Long scans, and bursts of large responses, stop an eighth
    /// below the limit. But scans may stay there for long, so shorter scans and a few other responses may use more.
    ///
    /// Paused connections may never free their memory, so two kinds of overdraft keep the others going. An overdraft
    /// may exceed the limit, but only by as much as stalled connections hold, and one of those is then closed.
    fn take_turn(&self, bytes: usize, purpose: Purpose) -> bool {
        let limit = self.bytes_max;
        let extra_slack = match purpose {
            Purpose::Response => self.ledger.sum(&[UnsentReplies, Queued, ReservedValues]),
            Purpose::Feed => self.ledger.sum(FEEDS),
            Purpose::NewScan => limit / SCAN_BYTES * (bytes / 8),
            Purpose::Round => limit / SCAN_BYTES * (bytes / 24),
        };
        let slack_max = if bytes < BACKLOG_BYTES { limit / 32 } else { limit / 8 };
        let watermark = limit - slack_max.min(limit / 64 + extra_slack);
        let needed = self.ledger.committed() + bytes;
        if needed <= watermark {
            return true;
        }

        // A paused connection may be a steady reader between two steps. A demand that needs its memory therefore waits
        // until it either reads or stalls.
        let census = &mut *self.census();
        let NotReading { paused, stalled_bytes } =
            if purpose == Purpose::Response { &census.silent } else { &census.drained };
        let ceiling = limit - limit / 32;
        if needed > ceiling + stalled_bytes && needed <= ceiling + paused.committed() {
            return false;
        }

        // Clients that read take turns in an eighth of the limit, or one at a time if less than that is free. Only a
        // new buffer waits for other buffers.
        let busy = |resources: &[Resource]| self.ledger.sum(resources).saturating_sub(paused.sum(resources));
        let is_new_buffer = matches!(purpose, Purpose::Feed | Purpose::NewScan);
        let buffers = if is_new_buffer { busy(BUFFERED) + busy(&[ReservedScans, ReservedFeeds]) } else { 0 };
        let busy = busy(UNSENT) + buffers + self.ledger.sum(&[ReservedValues, ReservedFetches]);
        let last_turn = &mut census.last_turns[purpose as usize];
        if busy < BACKLOG_BYTES || (needed <= ceiling && busy + bytes.min(limit / 16) <= limit / 8) {
            *last_turn = if bytes < BACKLOG_BYTES { *last_turn } else { self.now() };
            return true;
        }

        // Slow readers may occupy that eighth for long. So admit an occasional demand that only the paused keep out.
        // It must not exceed the limit while its kind is taking turns, because the paused may be waiting for theirs.
        let is_due = needed.saturating_sub(paused.committed()) <= watermark
            && self.ledger.get(ReservedValues) == 0
            && self.time_since(census.last_overdraft) >= RECHECK_INTERVAL
            && (needed <= limit || self.time_since(*last_turn) >= PAUSE_TIMEOUT);
        if is_due {
            census.last_overdraft = self.now();
        }
        is_due
    }
}
