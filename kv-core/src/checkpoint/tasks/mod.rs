//! The long-running tasks of the checkpoint thread. Each advances in bounded steps, so that it doesn't delay the
//! others.

pub(crate) mod child_sum;
pub(crate) mod compaction;
mod confirmed_reader;
pub(crate) mod context;
pub(crate) mod leftovers;
pub(crate) mod load;
pub(crate) mod scrub;
pub(crate) mod slices;
pub(crate) mod split_copy;
pub(crate) mod verification;
pub(crate) mod write;
