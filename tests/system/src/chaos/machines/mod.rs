//! The machines that the nodes run on, and the means to harm them: processes, disks, networks and the system's tools.

pub(crate) mod access;
pub(crate) mod client_proxies;
pub(crate) mod cluster;
pub(crate) mod disks;
pub(crate) mod flips;
pub(crate) mod links;
pub(crate) mod namespaces;
pub(crate) mod tools;
