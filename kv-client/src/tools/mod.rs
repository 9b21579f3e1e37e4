//! Components for tools that are built on top of the client. The client itself doesn't use any of them.

#[cfg(feature = "console")]
pub mod console;
#[cfg(feature = "load")]
pub mod load;
#[cfg(feature = "console")]
pub mod ticket;
#[cfg(feature = "console")]
pub mod topic_text;
