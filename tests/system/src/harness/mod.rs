//! Starts, monitors and stops real processes, for `chaos`, `attack` and the benchmarks.
//!
//! Processes are only signalled and waited for through their child handle, never by name or by a stored id, so the
//! harness can't affect a process that it doesn't own.

mod aging;
mod cluster;
mod interrupts;
mod metrics;
mod ports;
mod process;
mod server;
mod tamper;
pub mod usage;
mod wait;

pub(crate) use self::interrupts::Interrupts;
pub use self::{
    aging::{AGING_FLAGS, age},
    cluster::{Addresses, LocalCluster, unhealthy_reason},
    ports::free_ports,
    process::{Process, last_lines},
    server::find_server,
    tamper::SyscallInjector,
    wait::until,
};
