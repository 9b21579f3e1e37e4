//! Scripted runs, as opposed to those generated entirely from a seed. Each targets one difficult case, or exhaustively
//! covers all cases of one kind.

pub mod bootstrap_steps;
pub mod changes;
pub mod crash_points;
pub mod digraphs;
#[cfg(test)]
mod disk_tests;
pub mod every_network;
pub mod limits;
pub mod liveness;
pub mod overload;
pub mod pauses;
pub mod recovery;
pub mod restores;
mod shapes;
pub mod sustained_faults;
pub mod wakeups;
