//! Tells systemd how the process is doing. Without `NOTIFY_SOCKET` it does nothing.

use std::{convert::Infallible, future::pending};

use futures_util::future::join_all;
use kv_server::Server;
use sd_notify::NotifyState;
use tokio::time::sleep;

/// Reports the start, and then feeds the watchdog while this thread and the event loops of these nodes take turns.
///
/// The start is complete once the ports are open. Readiness needs other nodes, whose units may wait for this one.
pub(crate) async fn report_running(nodes: Vec<&Server>) -> Infallible {
    notify(NotifyState::Ready);
    let Some(timeout) = sd_notify::watchdog_enabled() else { return pending().await };
    loop {
        if !join_all(nodes.iter().map(|node| node.is_responsive())).await.contains(&false) {
            notify(NotifyState::Watchdog);
        }
        sleep(timeout / 4).await;
    }
}

pub(crate) fn report_stopping() {
    notify(NotifyState::Stopping);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "systemd can't be notified; check NOTIFY_SOCKET");
    }
}
