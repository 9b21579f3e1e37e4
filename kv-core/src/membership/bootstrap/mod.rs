//! Cluster bootstrap: the bootstrap record, the shard layout derived from it, and the protocol that distributes it.
//!
//! * [`BootstrapRecord`]: the initial members with their incarnations, and the settings. The cluster id is the record's
//!   hash. Shard ids, arcs, replica ids, Raft configurations and preferred leaders are a pure function of the record
//!   ([`BootstrapRecord::layout`]).
//! * [`IdentityFile`]: the identity of a data directory. The server and the simulator store it through the same disk
//!   trait. A node that joins after the bootstrap has a [`JoinerFile`] instead.
//! * [`Bootstrapper`]: the IO-free protocol. It guarantees that at most one record is in effect, as explained in
//!   [`bootstrapper`].
//!
//! The record never changes. Data that can change after the bootstrap, such as node addresses, zones and weights, is
//! replicated by the meta shard, which has id 0.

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
pub use record::{
    BootstrapRecord, BootstrapSettings, ConfigurationDigest, MEMBERS_MAX, Member, Placement, REPLICATION_DEFAULT,
    REPLICATION_MAX, SHARDS_DEFAULT, SHARDS_MAX, WEIGHT_MAX, configuration,
};

#[cfg(test)]
pub(crate) use record::tests;
