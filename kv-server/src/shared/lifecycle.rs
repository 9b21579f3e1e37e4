//! Tracks the node's readiness and the progress of its shutdown.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use kv_core::{
    error::{Error, ErrorKind},
    types::Time,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::support::{clock, stop::StopSignal};

/// A node's readiness and shutdown phase. The decision to stop is made by [`StopSignal`].
pub(crate) struct Lifecycle {
    stop: Arc<StopSignal>,
    is_stop_announced: AtomicBool,
    started: Time,
    unready: watch::Sender<Option<String>>,
    is_idle: watch::Sender<bool>,
    /// Cancelled when the client port closes. Requests that were already accepted still get responses.
    pub(crate) closing: CancellationToken,
    /// Cancelled in the last phase of shutdown, once client requests have finished and the node no longer needs its
    /// peers. The peer and HTTP ports then close.
    pub(crate) closing_last: CancellationToken,
}

const STARTING: &str = "the node is starting";

impl Lifecycle {
    pub(super) fn new(stop: &Arc<StopSignal>) -> Self {
        Self {
            stop: Arc::clone(stop),
            is_stop_announced: AtomicBool::new(false),
            started: clock::now(),
            unready: watch::Sender::new(Some(STARTING.to_owned())),
            is_idle: watch::Sender::new(false),
            closing: CancellationToken::new(),
            closing_last: CancellationToken::new(),
        }
    }

    /// Returns the time since the node started, in microseconds.
    pub(crate) fn uptime_micros(&self) -> u64 {
        clock::now().micros_since(self.started)
    }

    /// Returns whether the node is ready to serve requests.
    pub(crate) fn is_ready(&self) -> bool {
        self.unready.borrow().is_none()
    }

    /// Returns the reason the node is not ready, or `None` if it is ready.
    pub(crate) fn unready(&self) -> Option<String> {
        self.unready.borrow().clone()
    }

    /// Subscribes to changes in readiness. The value is the reason the node is not ready, or `None` if it is ready.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.unready.subscribe()
    }

    /// Sets the reason the node is not ready, or marks it ready if `reason` is `None`. Once a shutdown was requested or
    /// announced, the reason is always that the node is stopping.
    pub(crate) fn set_unready(&self, reason: Option<String>) {
        let stops = self.is_stop_announced.load(Ordering::Relaxed) || self.stop.ending().is_some();
        let reason = if stops { Some("the node is shutting down".to_owned()) } else { reason };
        self.unready.send_if_modified(|current| {
            let changed = *current != reason;
            *current = reason;
            changed
        });
    }

    /// Permanently marks the node as not ready, ahead of the actual shutdown request.
    pub(crate) fn announce_stop(&self) {
        self.is_stop_announced.store(true, Ordering::Relaxed);
        self.set_unready(None);
    }

    /// Returns the error for a request that arrives before the cluster is bootstrapped.
    pub(crate) fn not_bootstrapped(&self) -> Error {
        let reason = self.unready().unwrap_or_else(|| STARTING.to_owned());
        Error::not_applied(ErrorKind::NoQuorum, reason).with(|detail| detail.retry_after_ms = Some(200))
    }

    /// Records whether the node can stop without disruption: it leads no shard that another node could take over, and
    /// no write is waiting to commit. Called on every tick.
    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.is_idle.send_replace(is_idle);
    }

    /// Waits until a future tick reports that the node can stop. The current value is discarded, because it may predate
    /// the leadership transfers.
    pub(crate) async fn until_idle(&self) {
        self.set_idle(false);
        let mut idle = self.is_idle.subscribe();
        // The sender lives as long as `self`, so this only returns once the condition holds.
        let _closed = idle.wait_for(|is_idle| *is_idle).await;
    }
}
