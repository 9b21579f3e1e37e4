//! Tracks the requests that the node has accepted but not yet responded to.

use kv_core::{
    io::Request,
    types::{RequestId, ShardId, Time},
};
use tokio::sync::oneshot;

use crate::{convert::method_of, net::replies::response_stream::ReplyTo, telemetry::metrics::Method};

/// A request that is waiting for its result from the core.
pub(crate) struct PendingRequest {
    /// The destination for the request's result.
    pub(crate) reply_to: ReplyTo,
    /// The request's API method.
    pub(crate) method: Method,
    /// The shard that the request is addressed to.
    pub(crate) shard: ShardId,
    /// The time at which the request arrived.
    pub(crate) since: Time,
}

impl PendingRequest {
    /// Creates the tracking entry for a request that arrived at `since`.
    pub(super) fn new(reply_to: ReplyTo, request: &Request, since: Time) -> Self {
        Self { reply_to, method: method_of(&request.operation), shard: request.shard, since }
    }

    /// Returns whether the event loop should record the metrics for this request's response. It doesn't for unary
    /// calls, whose handlers record them, or for forwarded operations, which the forwarding node records.
    pub(crate) fn is_counted_here(&self) -> bool {
        matches!(&self.reply_to, ReplyTo::Stream(sender, ..) if !sender.is_from_node())
    }
}

/// A slab of pending requests. A request id combines a slot index with the slot's use count, which starts at 1, so a
/// duplicate or late result never reaches a different request.
#[derive(Default)]
pub(crate) struct PendingRequests {
    slots: Vec<Slot>,
    free: Vec<usize>,
}

#[derive(Default)]
struct Slot {
    uses: u32,
    pending: Option<PendingRequest>,
}

impl PendingRequests {
    /// Adds a pending request and returns its newly assigned id.
    pub(crate) fn add(&mut self, pending: PendingRequest) -> RequestId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() - 1
        });
        let taken = &mut self.slots[slot];
        // Keep the highest bit clear: request ids with that bit set are reserved for the core.
        taken.uses = taken.uses % (u32::MAX >> 1) + 1;
        taken.pending = Some(pending);
        RequestId(u64::from(taken.uses) << 32 | slot as u64)
    }

    /// Removes and returns the pending request with the given id, or `None` if there is no such request.
    pub(crate) fn take(&mut self, id: RequestId) -> Option<PendingRequest> {
        let slot = (id.0 & u64::from(u32::MAX)) as usize;
        let taken = self.slots.get_mut(slot).filter(|slot| u64::from(slot.uses) == id.0 >> 32)?;
        let pending = taken.pending.take()?;
        self.free.push(slot);
        Some(pending)
    }

    /// Detaches and returns all pending long polls, so that the caller can respond to them early. When kv-core later
    /// completes these requests, its results are discarded.
    pub(crate) fn take_polls(&mut self) -> Vec<PendingRequest> {
        let waiting = self.slots.iter_mut().filter_map(|slot| slot.pending.as_mut());
        // Keep the slot occupied, because the core will still respond to the request. That response goes to a closed
        // channel.
        let take = |pending: &mut PendingRequest| {
            let reply_to = std::mem::replace(&mut pending.reply_to, ReplyTo::Call(oneshot::channel().0));
            PendingRequest { reply_to, ..*pending }
        };
        waiting.filter(|pending| pending.method.is_poll()).map(take).collect()
    }

    /// Returns the number of pending requests.
    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_is_answered_once_and_never_reused() {
        let mut requests = PendingRequests::default();
        let pending = || PendingRequest {
            reply_to: ReplyTo::Call(oneshot::channel().0),
            method: Method::Get,
            shard: ShardId(1),
            since: Time(1),
        };
        let first = requests.add(pending());
        let second = requests.add(pending());
        assert_ne!(first, second);
        assert!(requests.take(first).is_some());
        assert!(requests.take(first).is_none());
        assert!(requests.take(RequestId(99)).is_none());
        assert!(requests.take(RequestId(0)).is_none(), "an answer to nobody");
        let third = requests.add(pending());
        assert_ne!(third, first);
        assert!(requests.take(first).is_none(), "the slot is the third's by now");
        assert_eq!(requests.len(), 2);
        assert!(requests.take(third).is_some());
    }
}
