//! Small utilities used throughout the crate: the clock, the stop signal, and the faults and network partitions that
//! tests inject.

pub(crate) mod caught_panic;
pub(crate) mod clock;
pub(crate) mod faults;
pub(crate) mod log_rate_limit;
pub(crate) mod open_files;
pub(crate) mod partitions;
pub(crate) mod rate_bucket;
pub(crate) mod slow_steps;
pub(crate) mod stop;

pub(crate) use kv_common::poison as locks;
