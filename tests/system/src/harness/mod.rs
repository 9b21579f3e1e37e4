//! Starts, watches and ends real processes, for `chaos`, `attack` and the benchmarks.
//!
//! A process is signalled and awaited only through the handle of the child that was started, never by its name or a
//! stored id, so the harness can't hit a process that it does not own.

mod cluster;
mod interrupts;
mod ports;
mod process;
mod server;
mod tamper;
pub mod usage;
mod wait;

pub(crate) use self::interrupts::Interrupts;
pub use self::{
    cluster::{Addresses, LocalCluster, unhealthy_reason},
    ports::free_ports,
    process::{Process, last_lines},
    server::find_server,
    tamper::SyscallInjector,
    wait::until,
};
