//! Changes of the members of a cluster and of the places of its replicas: submits them, and follows their progress.

pub(super) mod forecast;
pub(super) mod invitation;
pub(super) mod order;
pub(super) mod progress;
pub(super) mod submit;
