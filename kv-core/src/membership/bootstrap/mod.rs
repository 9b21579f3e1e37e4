//! The founding of a cluster: the founding record, the layout that follows from it, and the protocol that spreads it.
//!
//! * [`BootstrapRecord`]: the members with their incarnations, and the settings. The cluster's id is its hash. Shard
//!   ids, arcs, replica ids, configurations and preferred leaders are a pure function of it
//!   ([`BootstrapRecord::layout`]).
//! * [`IdentityFile`]: the identity of a data directory. The shell and the simulator store it through the same disk
//!   trait. A node that joins after the founding has a [`JoinerFile`].
//! * [`Bootstrapper`]: the protocol, without IO. It guarantees that at most one record is in force: [`bootstrapper`] explains
//!   why.
//!
//! The record never changes. The meta shard, which has the id 0, replicates what changes after the founding: the
//! addresses, zones and weights of the nodes.

pub mod bootstrapper;
mod identity_file;
mod joiner_file;
mod message;
mod record;

pub use bootstrapper::{BootstrapOutput, BootstrapParams, Bootstrapper};
pub use identity_file::{
    DATA_FORMAT, IDENTITY_PATH, IdentityError, IdentityFile, accepted_copy_advice, lost_directory_advice,
    replacement_advice,
};
pub use joiner_file::{Admittance, JoinerFile, StoredIdentity};
pub use message::{Announcement, BootstrapMessage, BootstrapRefusal};
// Released programs know the type by this name.
#[doc(hidden)]
pub use record::BootstrapRecord as FoundingRecord;
pub use record::{
    BootstrapRecord, BootstrapSettings, ConfigurationDigest, MEMBERS_MAX, Member, Placement, REPLICATION_DEFAULT,
    REPLICATION_MAX, SHARDS_DEFAULT, SHARDS_MAX, WEIGHT_MAX, configuration,
};

#[cfg(test)]
pub(crate) use record::tests;
