//! The faults of a run. Each kind has a file, whose first lines say what it does and what it never produces.
//! [`injector`] has the plain faults, [`storms`] the harder ones of network, clocks and threads, and [`atlas`] decides
//! how much damage is allowed.
//!
//! The faults of a founding are in [`super::founding`].

mod absent_nodes;
pub mod atlas;
mod cut_streams;
pub(super) mod deposed_leaders;
pub(super) mod directories;
pub mod disk_calls;
pub(super) mod disk_full_in_merge;
pub(super) mod diverged_state;
pub mod injector;
pub(super) mod lost_leaders;
pub(super) mod planned_stops;
pub(super) mod refetched_files;
pub(super) mod repaired_state;
pub mod rot;
pub mod storms;
