//! Reports the process state to systemd. Does nothing unless `NOTIFY_SOCKET` is set.

use std::{convert::Infallible, future::pending};

use futures_util::future::join_all;
use kv_server::Server;
use sd_notify::NotifyState;
use tokio::time::sleep;

/// Notifies systemd that startup is complete, then keeps resetting the systemd watchdog for as long as this thread and
/// the event loops of `nodes` are responsive.
///
/// Startup counts as complete once the ports are open. Waiting until the node is ready could deadlock, because
/// readiness depends on other nodes, whose systemd units may be waiting for this node's unit.
pub(crate) async fn report_running(nodes: Vec<&Server>) -> Infallible {
    notify(NotifyState::Ready);
    let Some(timeout) = sd_notify::watchdog_enabled() else { pending().await };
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
