//! The environment that the nodes run in, and the means to inject faults into it: processes, disks, networks and system
//! tools.

pub(crate) mod access;
pub(crate) mod client_proxies;
pub(crate) mod cluster;
pub(crate) mod disks;
pub(crate) mod flips;
pub(crate) mod links;
pub(crate) mod namespaces;
pub(crate) mod tools;
