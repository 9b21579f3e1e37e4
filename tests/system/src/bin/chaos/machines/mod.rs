//! What the nodes run on, and the means to harm it: processes, disks, networks and the system's tools.

pub(crate) mod cluster;
pub(crate) mod disks;
pub(crate) mod flips;
pub(crate) mod links;
pub(crate) mod namespaces;
pub(crate) mod tools;
