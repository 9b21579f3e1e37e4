//! Whether the node is ready, and how far its shutdown has come.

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

/// The phases of a node between its start and its end. [`StopSignal`] decides that it ends.
pub(crate) struct Lifecycle {
    stop: Arc<StopSignal>,
    is_stop_announced: AtomicBool,
    is_exempt_from_readiness: AtomicBool,
    started: Time,
    unready: watch::Sender<Option<String>>,
    is_idle: watch::Sender<bool>,
    /// Cancelled when the port for clients closes. Accepted requests are still answered.
    pub(crate) closing: CancellationToken,
    /// Cancelled when that is done and this node needs its peers no longer. The ports for peers and HTTP close then.
    pub(crate) closing_last: CancellationToken,
}

const STARTING: &str = "the node is starting";

impl Lifecycle {
    pub(super) fn new(stop: &Arc<StopSignal>) -> Self {
        Self {
            stop: Arc::clone(stop),
            is_stop_announced: AtomicBool::new(false),
            is_exempt_from_readiness: AtomicBool::new(false),
            started: clock::now(),
            unready: watch::Sender::new(Some(STARTING.to_owned())),
            is_idle: watch::Sender::new(false),
            closing: CancellationToken::new(),
            closing_last: CancellationToken::new(),
        }
    }

    /// Time since the node started.
    pub(crate) fn uptime_micros(&self) -> u64 {
        clock::now().micros_since(self.started)
    }

    /// Whether the node serves requests.
    pub(crate) fn is_ready(&self) -> bool {
        self.unready.borrow().is_none()
    }

    /// Why the node is not ready; `None` if it is.
    pub(crate) fn unready(&self) -> Option<String> {
        self.unready.borrow().clone()
    }

    /// Lets the host be ready without this member, until that is ready itself.
    pub(crate) fn exempt_from_readiness(&self) {
        self.is_exempt_from_readiness.store(true, Ordering::Relaxed);
    }

    /// Why the member keeps its host unready.
    pub(crate) fn unready_for_host(&self) -> Option<String> {
        self.unready().filter(|_| !self.is_exempt_from_readiness.load(Ordering::Relaxed))
    }

    /// Follows that reason.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.unready.subscribe()
    }

    /// Sets why the node is not ready. After a request to stop, that is always the reason.
    pub(crate) fn set_unready(&self, reason: Option<String>) {
        self.is_exempt_from_readiness.fetch_and(reason.is_some(), Ordering::Relaxed);
        let stops = self.is_stop_announced.load(Ordering::Relaxed) || self.stop.ending().is_some();
        let reason = if stops { Some("the node stops".to_owned()) } else { reason };
        self.unready.send_if_modified(|current| {
            let changed = *current != reason;
            *current = reason;
            changed
        });
    }

    /// Makes the node unready ahead of that request.
    pub(crate) fn announce_stop(&self) {
        self.is_stop_announced.store(true, Ordering::Relaxed);
        self.set_unready(None);
    }

    /// The error for a request before the cluster is founded.
    pub(crate) fn not_bootstrapped(&self) -> Error {
        let reason = self.unready().unwrap_or_else(|| STARTING.to_owned());
        Error::not_applied(ErrorKind::NoQuorum, reason).with(|detail| detail.retry_after_ms = Some(200))
    }

    /// Notes at each tick whether the node may stop: it leads nothing that another node could take over, and no write
    /// waits for its commit.
    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.is_idle.send_replace(is_idle);
    }

    /// Waits until a later tick says that the node may stop. The last one may be from before the transfer of leaderships.
    pub(crate) async fn until_idle(&self) {
        self.set_idle(false);
        let mut idle = self.is_idle.subscribe();
        // The sender lives as long as `self`, so the wait ends only when the condition holds.
        let _closed = idle.wait_for(|is_idle| *is_idle).await;
    }
}
