//! An exhaustive model of the cut that gives snapshots and backups their moment. It shares no code with kv-core. A change
//! of the cut's rules in kv-core needs the same change in `rules.rs`.
//!
//! # The protocol
//!
//! 1. At **Hold** a leader stops proposing, and answers with a new *ticket*. Its last index is the *cut index*, and reads
//!    wait for that index from now on. The hold may lapse at any time.
//! 2. **Release** leaves once all have answered. A leader accepts it if ticket, term and last index are unchanged.
//! 3. The leader proves by a read round that it still leads, and reports its state at the cut index.
//! 4. The states must cover the ring. A lock counts as written if the state with its primary key lists it.
//!
//! [`scenario::Mode`] says how backups differ. A snapshot within one hash tag needs no cut, and is a read in `shards.rs`.
//!
//! # Modelled
//!
//! A shard is a log with a commit index. One leader may be deposed without knowing it, and its successor may lack any
//! uncommitted entries. A message may arrive late or never, and `Hold` twice. Each operation is called as late as
//! possible and answered as early as possible, which leaves the judge the fewest orders.
//!
//! # Left out
//!
//! `Ready`, time, leases, lost async writes, the resources of pins, and progress. A run has one cut and at most one
//! transaction and one split.

mod judge;
mod rules;
mod scenario;
mod search;
mod shards;
mod state;
mod tests;

use scenario::{Fault, Scenario};

/// The rules of the cut in one scenario, with at most one of them weakened.
struct Model {
    scenario: Scenario,
    fault: Option<Fault>,
}

impl Model {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }
}
