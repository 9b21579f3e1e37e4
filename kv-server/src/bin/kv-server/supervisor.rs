//! Reports the process state to systemd. Does nothing unless `NOTIFY_SOCKET` is set.

#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::{
    convert::Infallible,
    env,
    ffi::OsStr,
    future::pending,
    io,
    os::unix::net::{SocketAddr, UnixDatagram},
};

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
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(&socket, &state) {
        tracing::warn!(%error, "systemd can't be notified; check NOTIFY_SOCKET");
    }
}

/// Sends `state` to the supervisor's socket. Unlike `sd_notify::notify`, this follows `sd_notify(3)` in taking a name
/// that starts with `@` for an abstract socket.
fn send(socket: &OsStr, state: &NotifyState<'_>) -> io::Result<()> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address).map(drop)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_socket_may_be_a_path_or_an_abstract_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify").display().to_string();
        for (address, variable) in [
            (SocketAddr::from_pathname(&path), path.clone()),
            (SocketAddr::from_abstract_name(&path), format!("@{path}")),
        ] {
            let supervisor = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
            send(variable.as_ref(), &NotifyState::Ready).unwrap();
            let mut message = [0; 16];
            let length = supervisor.recv(&mut message).unwrap();
            assert_eq!(&message[..length], b"READY=1\n");
        }
    }
}
