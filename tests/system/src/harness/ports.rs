//! Ports of the loopback for processes that need to know each other's addresses before they start.

use std::{
    net::TcpListener,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
};

/// Ports are below the range that the system gives to outgoing connections, so that none of those takes a port during a
/// restart.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// How often a port is tried.
const PORT_ATTEMPTS: u32 = 1_000;

/// Different ports of the loopback that are free now.
///
/// # Errors
/// If there are too few.
pub fn free_ports<const COUNT: usize>() -> Result<[u16; COUNT], String> {
    let mut ports = [0; COUNT];
    for port in &mut ports {
        let mut candidates = (0..PORT_ATTEMPTS).map(|_| next_port());
        *port = candidates.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).ok_or("no ports are free")?;
    }
    Ok(ports)
}

/// Takes the ports in turn, from a random one on. A port looks free until its node has started, so a second draw
/// could give it to another node.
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
