//! A node reports to its operator by its [`status`], its [`metrics`], its [`vitals`] and its [`audit`] log.

pub(crate) mod audit;
pub(crate) mod metrics;
pub(crate) mod status;
#[cfg(feature = "traces")]
pub(crate) mod traces;
pub(crate) mod vitals;
