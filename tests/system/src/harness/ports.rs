//! Allocates loopback ports for processes that need to know each other's addresses before they start.

use std::{
    net::TcpListener,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
};

/// The range of ports to allocate from. It lies below the ephemeral range, so that an outgoing connection can't take a
/// node's port while the node restarts.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Maximum number of candidates to try when looking for one free port.
const PORT_ATTEMPTS: u32 = 1_000;

/// Returns `COUNT` distinct loopback ports that are currently free.
///
/// # Errors
/// Fails if there aren't enough free ports.
pub fn free_ports<const COUNT: usize>() -> Result<[u16; COUNT], String> {
    let mut ports = [0; COUNT];
    for port in &mut ports {
        let mut candidates = (0..PORT_ATTEMPTS).map(|_| next_port());
        *port = candidates.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).ok_or("no ports are free")?;
    }
    Ok(ports)
}

/// Returns the next candidate port, counting up from a random starting point. A port still appears free until its node
/// starts, so choosing each one at random could assign it to two nodes.
fn next_port() -> u16 {
    static NEXT: LazyLock<AtomicUsize> = LazyLock::new(|| fastrand::usize(..PORTS.len()).into());
    PORTS.start + (NEXT.fetch_add(1, Ordering::Relaxed) % PORTS.len()) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_given_twice() {
        let ports: std::collections::BTreeSet<_> = (0..200).flat_map(|_| free_ports::<3>().unwrap()).collect();
        assert_eq!(ports.len(), 600);
    }
}
