//! Background tasks that run alongside the event loop for the lifetime of the node.

pub(crate) mod contact_list;
pub(crate) mod disk_space;
pub(crate) mod vitals;
