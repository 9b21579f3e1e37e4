//! An exhaustive model of cross-shard transactions. It shares no code with kv-core, so it checks the protocol's rules
//! and not their implementation. Any change to the rules in kv-core must also be made in `rules.rs`. The cut protocol
//! for snapshots and backups has its own model in `cut/`, and `queues.rs` models how transactions wait for each other.
//! `groups.rs` models concurrent increments of one counter, and how a cut adds them up.
//!
//! # The protocol
//!
//! A transaction's *primary shard* is the shard that owns its primary key. The shards that own its other keys are
//! *foreign*.
//!
//! 1. A *coordinator* sends **Prepare** to each foreign shard. The shard *locks* and reads each key. A
//!    transaction can write a key only if nobody else holds it, and can read a key unless it has a write lock. The same
//!    rule applies to the keys in the primary shard, which take no locks.
//! 2. The coordinator sends **Decide** to the primary shard, with the locks and the values read. This log entry is the
//!    commit point. The primary shard updates its own keys, records the outcome in the client's session, and adds the
//!    write locks to its *commit list*.
//! 3. **Resolve** aborts a transaction if it is still undecided. A coordinator sends it to give up, and *recovery*
//!    sends it for an old lock.
//! 4. Decide and Resolve return a *verdict* for each lock that they name: commit if the lock is on the commit list, and
//!    drop otherwise.
//! 5. **Finish** applies the verdict in the key's shard. **Forget** then removes the lock from the commit list.
//!
//! A transaction may also have *scanned* a range of keys, which no split separates. The lock on the range's first key
//! then stops other transactions from writing any key in the range, and is taken even in the primary shard. **Check**
//! compares the range with the scan, one key at a time, and only a lock that has passed it is sent in a Decide.
//!
//! The protocol is safe for two reasons. No shard releases a lock of an undecided transaction, and after the decision,
//! the commit list alone determines which locks commit.
//!
//! # What is modelled
//!
//! A shard is a single log, and applies an entry in one step. Messages are never removed from the network, so a message
//! may arrive late, twice or never. A coordinator therefore needs no state: it may act on any response that any
//! coordinator ever received. This covers any number of coordinators, as well as deposed leaders. Reads, single-key
//! writes, splits and the loss of a session can occur at any time.
//!
//! # What is checked
//!
//! In addition to its value, each key has a *truth*, which is the value that an ideal store would hold. A transaction
//! updates the truth when it commits. The checker compares all responses with the truth, and runs recovery from every
//! state. `judge.rs` lists the violations.
//!
//! # What is not modelled
//!
//! Raft, time, size limits, plain scans, watches, the order of revisions, and liveness under contention.
//!
//! # Running it
//!
//! `cargo test --workspace --test sim protocol_model` explores the smallest scenarios and injects the faults. With
//! `-- --nocapture`, it prints the shortest trace for each fault. `.ci/run` adds the slow scenarios, and
//! `.ci/long model` adds the large ones.

mod cut;
mod faults;
mod groups;
mod hashing;
mod judge;
mod queues;
mod rules;
mod scenario;
mod search;
mod state;
mod steps;
mod tests;

use faults::Fault;
use scenario::Scenario;

/// A model of the transaction protocol for one scenario, optionally with one injected fault.
struct Model {
    scenario: Scenario,
    fault: Option<Fault>,
}

impl Model {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }
}
