//! Runs that are not drawn from a seed. Each visits one difficult case on purpose, or all cases of one kind.

pub mod bootstrap_steps;
pub mod changes;
pub mod crash_points;
pub mod digraphs;
#[cfg(test)]
mod disk_tests;
pub mod every_network;
pub mod limits;
pub mod overload;
pub mod pauses;
pub mod recovery;
pub mod restores;
pub mod sustained_faults;
pub mod wakeups;
