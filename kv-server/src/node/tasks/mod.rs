//! Tasks that run beside the event loop for as long as the node does.

pub(crate) mod contact_list;
pub(crate) mod disk_space;
pub(crate) mod vitals;
