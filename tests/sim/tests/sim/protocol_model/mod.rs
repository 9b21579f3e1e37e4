//! An exhaustive model of transactions over shards. It shares no code with kv-core, so it checks the rules and not their
//! implementation. A change of the rules in kv-core needs the same change in `rules.rs`. The cut of snapshots and backups
//! has a model of its own in `cut/`.
//!
//! # The protocol
//!
//! The *primary shard* of a transaction is the shard that owns its primary key. The other shards of its keys are *foreign*.
//!
//! 1. A *coordinator* sends **Prepare** to each foreign shard. The shard gives each key a *lock* and reads it.
//! 2. The coordinator sends **Decide** to the primary shard, with the locks and the values read. This entry is the commit. The primary shard
//!    changes its own keys, remembers the outcome in the session, and puts the locks that write on its *list*.
//! 3. **Resolve** aborts a transaction that is undecided. A coordinator sends it to give up. *Recovery* sends it for an old lock.
//! 4. Decide and Resolve give a verdict on each lock that they name: commit if it is on the list, else drop.
//! 5. **Finish** carries out the verdict in the key's shard. **Forget** then takes the lock off the list.
//!
//! The protocol is safe for two reasons. No shard frees a lock of an undecided transaction. After the decision, the list alone
//! says which locks commit.
//!
//! # Modelled
//!
//! A shard is one log, and applies an entry in one step. The network never takes a message away, so a message may arrive late,
//! twice, or never. A coordinator therefore needs no state: it may act on any answer that any coordinator ever got. This covers
//! any number of coordinators, and deposed leaders too. Reads, single writes, splits and the loss of a session come at any moment.
//!
//! # Judged
//!
//! Beside each key's value stands its *truth*, the value that a perfect store would hold. A transaction changes the truth at its
//! commit. The judge compares all answers with the truth, and runs recovery from every state. `judge.rs` lists the violations.
//!
//! # Left out
//!
//! Raft, time, bounds of bytes, scans, watches, the order of revisions, and progress under contention.
//!
//! # Running it
//!
//! `cargo test --workspace --test sim protocol_model` walks the smallest scenarios and plants the faults. With
//! `-- --nocapture` it prints the shortest trace of each fault. `.ci/run` adds the slow scenarios, and `.ci/long model`
//! the large ones.

mod cut;
mod faults;
mod hashing;
mod judge;
mod rules;
mod scenario;
mod search;
mod state;
mod steps;
mod tests;

use faults::Fault;
use scenario::Scenario;

/// The rules of the protocol in one scenario, with at most one planted fault.
struct Model {
    scenario: Scenario,
    fault: Option<Fault>,
}

impl Model {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }
}
