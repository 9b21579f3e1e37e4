//! Explains a failed run: the guarantee that was violated, the smallest history that shows it, and the events on each
//! node.

use std::fmt::Write;

use kv_judge::{consistency::Violation, history::History};

use super::{Report, timeline};
use crate::invariants::{
    requests::permissions,
    shards::{map_is_state, moves_end, nothing_left_over, splits_bounded},
};

/// Maximum number of operations shown in a failure explanation, if the checker didn't supply a minimized history.
const OPERATIONS_MAX: usize = 12;

/// The names of the properties that liveness runs check.
pub(crate) mod liveness {
    pub(crate) const SERVES: &str = "every shard with a quorum serves every client";
    pub(crate) const COMMITS: &str = "every client's transaction commits";
    pub(crate) const READY: &str = "a node becomes ready without a write";
    pub(crate) const WITHIN_LIMITS: &str = "memory and the WAL stay within their limits";
    pub(crate) const NO_WAITS: &str = "no write waits under a light load";
}

/// Each property's name, with a one-sentence description of the guarantee that it checks.
const GUARANTEES: &[(&str, &str)] = &[
    (
        "linearizability",
        "Each key behaves as if every operation on it happened at one moment between its call and its answer.",
    ),
    (
        "acknowledged writes present",
        "A write that was acknowledged is there in the end, unless a later one took its place.",
    ),
    ("revisions", "Revisions of a shard grow with every change, and none is given twice."),
    (
        "exactly once",
        "A write takes effect at most once, however often it was sent, and a retry hears the first outcome.",
    ),
    (
        "async loss",
        "Of async writes only a suffix is lost, only with the leader that acknowledged them, and within the bound.",
    ),
    ("wait_durable", "What wait_durable calls durable stays, and what it calls lost never took effect."),
    ("nothing read vanishes", "What anybody has read was committed, and is not undone."),
    ("synced before it counts", "Nothing is committed or acknowledged, and no vote counts, before the disks have it."),
    ("kept promises", "Votes and acknowledgements that left a node outlive its crash."),
    ("election safety", "A shard has at most one leader in a term."),
    ("log matching", "Two logs that hold the same entry are the same up to it."),
    ("leader completeness", "A leader holds everything that was committed before it was elected."),
    ("state-machine safety", "All replicas apply the same entries in the same order, with the same outcomes."),
    ("monotonic state", "A replica's term, commit index and applied index never go back."),
    ("one owner", "Each arc of the ring has one owner at a time."),
    (
        "no replica has to leave its group",
        "Nothing that nodes and disks may do brings a replica to a state that raft holds to be impossible.",
    ),
    (
        "the model of the state",
        "What comes of each command, and what each copy of a shard holds, is what the commands before it say.",
    ),
    ("each request is answered once", "A request is answered once, and nobody is answered who did not ask."),
    ("what is applied decodes", "What is in the log can be read."),
    ("a node ends only for a reason", "A node ends by itself only for a fault of its disk, or if it may take no part."),
    (liveness::SERVES, "A shard with a healthy quorum serves reads and writes, whatever the state of other shards."),
    (liveness::COMMITS, "No transaction starves, however many others contend for its keys."),
    (liveness::READY, "A node that reaches the leaders of its shards reports that it is ready, even if they are idle."),
    (liveness::WITHIN_LIMITS, "A node's memory and WAL are bounded, even while some of its shards have no quorum."),
    (liveness::NO_WAITS, "Checkpoints free memory and WAL space early enough that a light load is never throttled."),
    ("no node panics", "Nothing that arrives brings a node down."),
    ("a whole log is never refused", "A node whose disk was not damaged starts."),
    (
        "damage of a log is refused, or costs nothing",
        "Where a log could know that its disk has damaged it, its node does not take part, instead of forgetting.",
    ),
    (
        "a checkpoint that nothing damaged can be loaded",
        "A replica whose files were not damaged finds its state at a start.",
    ),
    ("the work of a turn is bounded", "A scan or an expiry takes small steps, so that other requests go on."),
    ("a watch that is read keeps its place", "A watch never loses its history only because its keys do not change."),
    ("no key stays much longer than its time", "A change of the leader does not give a key its time to live again."),
    ("no key expires during a restore", "A timer of a topic fires only when its partition is whole."),
    ("of transactions that meet, some commit", "Transactions that abort each other wait for different times."),
    ("in quiet, no table outlives its checkpoint", "A shard holds nothing for a scan between two pages."),
    ("queues stay within their bounds", "What waits for a shard has a bound, past which a request is refused."),
    (
        "in quiet, every shard takes writes and answers reads",
        "Once faults end, every key can be written and read again.",
    ),
    ("who keeps to the rules is not told otherwise", "A request that may be asked is never called invalid."),
    ("no turn waits for the disk", "A lookup waits only after its fetches were in vain, and only a few in a turn."),
    ("in quiet, every shard gets one leader", "Once faults end, every shard finds one leader."),
    ("in quiet, every operation ends", "Once faults end, nobody waits for ever."),
    (
        "in quiet, every replica catches up",
        "Once faults end, every replica comes to hold all that its shard has committed.",
    ),
    (
        "the same state at a mark",
        "Only what a majority holds is given to others, and only who is contradicted by a majority loses a state.",
    ),
    (
        permissions::NAME,
        "A node that has confirmed a table of users never decides by an older one, and in quiet all have the newest.",
    ),
    (splits_bounded::NAME, "The cluster splits a shard by itself only for its size, or for the number of nodes."),
    (moves_end::NAME, "Once faults end, each plan for a shard's replicas is carried out within a bounded time."),
    (
        nothing_left_over::NAME,
        "Once nothing moves, no group has a learner, and no node holds anything of a replica that is not there.",
    ),
    (map_is_state::NAME, "Once nothing moves, the map has the replicas that each shard's group has."),
    (
        "in quiet, the level is raised",
        "Once all nodes run the newest build, the cluster and all its shards have its level.",
    ),
    ("who joins is a member", "A machine that joins gets an id of its own, and the map that has it."),
    (
        "an older build is sent nothing that it can't read",
        "Nodes of an older release take part until all are upgraded, and get nothing meanwhile that they don't know.",
    ),
    (
        "in quiet, a state that was made to differ is found and replaced",
        "A replica whose state differs from its group's is found at a mark, and gets a right one.",
    ),
];

/// Returns a one-sentence description of the guarantee that the named property checks.
#[must_use]
pub fn guarantee(property: &str) -> &'static str {
    let known = GUARANTEES.iter().find(|(name, _)| *name == property);
    known.map_or(
        "A property that the checkers judge; its file in tests/sim/src/invariants says which.",
        |(_, description)| description,
    )
}

/// Formats a full explanation of a failed run: the violated guarantee, the relevant client operations and the timeline
/// of node events.
#[must_use]
pub fn explain(report: &Report, history: &History) -> String {
    let Some(violation) = &report.failure else { return "nothing failed".to_owned() };
    let mut out = format!("broken promise: {}\n{violation}\n", guarantee(violation.property));
    let operations = relevant_operations(violation, history);
    if !operations.is_empty() {
        out += "what clients saw of it, or last before it:\n";
        for operation in operations {
            let _ = writeln!(out, "  {operation}");
        }
    }
    out += &timeline::table(&report.timeline, report.plan.machines() as usize, violation.at.micros);
    out
}

/// Returns the last client operations before a violation. If the violation's message mentions keys, only operations on
/// those keys are included. Returns nothing if the message already contains a history.
fn relevant_operations<'a>(violation: &Violation, history: &'a History) -> Vec<&'a kv_judge::history::Operation> {
    if violation.what.contains("\n  ") {
        return Vec::new();
    }
    let before = history.operations().iter().filter(|operation| operation.invoked.event <= violation.at.event);
    let named: Vec<_> = before
        .clone()
        .filter(|operation| {
            operation.call.key().is_some_and(|key| {
                violation.what.split_whitespace().any(|word| word.trim_matches([',', ':', '.']) == key.as_str())
            })
        })
        .collect();
    let all = if named.is_empty() { before.collect() } else { named };
    all[all.len().saturating_sub(OPERATIONS_MAX)..].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_checked_property_has_a_description() {
        for name in [kv_judge::consistency::linearizability::NAME, "async loss", "kept promises", "one owner"] {
            assert!(GUARANTEES.iter().any(|(known, _)| *known == name), "{name}");
        }
        let mut names: Vec<_> = GUARANTEES.iter().map(|(name, _)| *name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), GUARANTEES.len());
    }
}
