//! Ports of the loopback for processes that need to know each other's addresses before they start.

use std::net::TcpListener;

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
    // Each is held until all are found, so that none is found twice.
    let mut held = Vec::new();
    for _ in 0..PORT_ATTEMPTS {
        if held.len() == COUNT {
            return Ok(ports);
        }
        let port = fastrand::u16(PORTS);
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            ports[held.len()] = port;
            held.push(listener);
        }
    }
    Err("no ports are free".to_owned())
}
