//! A node's reporting to operators: its [`status`], [`metrics`], recent statistics ([`vitals`]) and [`audit`] log.

pub(crate) mod audit;
pub(crate) mod metrics;
pub(crate) mod status;
#[cfg(feature = "traces")]
pub(crate) mod traces;
pub(crate) mod vitals;
