//! An exhaustive model of the *cut* protocol, which gives snapshots and backups a consistent point in time across
//! shards. It shares no code with kv-core, so any change to the cut's rules in kv-core must also be made in `rules.rs`.
//!
//! # The protocol
//!
//! 1. On **Hold**, a leader stops proposing and responds with a new *ticket*. Its last log index becomes the *cut
//!    index*, and from then on reads wait for that index. The hold may expire at any time.
//! 2. **Release** is sent once all leaders have responded. A leader accepts it if its ticket, term and last index are
//!    unchanged.
//! 3. The leader confirms its leadership with a ReadIndex round, and reports its state at the cut index.
//! 4. The reported states must cover the whole hash ring. A locked key counts as written if the state that holds the
//!    transaction's primary key has the lock on its commit list.
//!
//! [`scenario::Mode`] describes how backups differ. A snapshot within one hash tag needs no cut, and is modelled as a
//! read in `shards.rs`.
//!
//! # What is modelled
//!
//! A shard is a log with a commit index. One leader may be deposed without knowing it, and its successor may be missing
//! any of the uncommitted entries. A message may be delayed or lost, and `Hold` may arrive twice. Each operation is
//! invoked as late as possible and completed as early as possible, which leaves the checker the fewest valid orderings.
//!
//! # What is not modelled
//!
//! `Ready`, time, leases, lost async writes, the resources that pins use, and liveness. A run has one cut, at most one
//! transaction and at most one split.

mod judge;
mod rules;
mod scenario;
mod search;
mod shards;
mod state;
mod tests;

use scenario::{Fault, Scenario};

/// A model of the protocol that gives snapshots and backups a consistent cut across shards. It runs one scenario,
/// optionally with one rule deliberately weakened.
struct Model {
    scenario: Scenario,
    fault: Option<Fault>,
}

impl Model {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }
}
