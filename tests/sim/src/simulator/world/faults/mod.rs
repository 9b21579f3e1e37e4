//! The faults injected during a run. Each kind has its own module, whose header describes what it does and what it
//! never produces. [`injector`] has the basic faults, [`bursts`] has harsher network, clock and thread faults,
//! [`disks`] has disk faults, and [`states`] has faults in a replica's state. [`atlas`] decides how much corruption is
//! allowed.
//!
//! Faults during cluster bootstrap are in [`super::bootstrap`].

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
