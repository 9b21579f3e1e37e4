//! What a node tells its operator about itself: its [`status`], its [`metrics`] and its [`audit`] log.

pub(crate) mod audit;
pub(crate) mod metrics;
pub(crate) mod status;
