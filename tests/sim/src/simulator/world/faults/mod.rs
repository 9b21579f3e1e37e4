//! The faults of a run. Each kind has a file, whose first lines say what it does and what it never produces.
//! [`injector`] has the plain faults, [`bursts`] the harder ones of network, clocks and threads, [`disks`] those of disks,
//! and [`states`] those of a replica's state. [`atlas`] decides how much damage is allowed.
//!
//! The faults of a founding are in [`super::bootstrap`].

mod absent_nodes;
pub mod atlas;
pub mod bursts;
pub(crate) mod deposed_leaders;
pub mod disks;
mod in_cuts;
pub mod injector;
pub(crate) mod lost_leaders;
pub(crate) mod planned_stops;
pub(crate) mod states;
