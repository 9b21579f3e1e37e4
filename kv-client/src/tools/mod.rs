//! Parts of programs that are built on the client. The client itself uses none of them.

#[cfg(feature = "console")]
pub mod console;
#[cfg(feature = "load")]
pub mod load;
#[cfg(feature = "console")]
pub mod ticket;
#[cfg(feature = "console")]
pub mod topic_text;
