//! Test helpers for all property checkers: shorthand constructors for facts, and a driver that timestamps them.

use kv_core::{
    command::{CommandOutcome, Previous},
    configuration::Configuration,
    state::sessions::{OUTCOME_BYTES_MAX, SESSION_BYTES_MAX, SESSION_OPEN_MAX, SESSIONS_MAX, SessionBounds},
    types::{LogIndex, NodeId, ReplicaId, Revision, ShardId, Term},
};
use kv_judge::{consistency::Violation, history::Moment};

use super::{AppliedCommand, AppliedWrite, Bounds, EntryFingerprint, Fact, ReplicaLocation};

pub(crate) const SESSIONS: SessionBounds = SessionBounds {
    sessions_max: SESSIONS_MAX,
    bytes_max: SESSION_BYTES_MAX,
    open_max: SESSION_OPEN_MAX,
    outcome_bytes_max: OUTCOME_BYTES_MAX,
};

/// The limits that a production cluster uses.
pub(crate) const BOUNDS: Bounds = Bounds {
    uncommitted_micros_max: 100_000,
    uncommitted_commands_max: 1_000,
    uncommitted_bytes_max: 1024 * 1024,
    sessions: SESSIONS,
};

/// Returns the replica of shard 1 on the given node. Its replica id equals the node id.
pub(crate) fn place(node: u64) -> ReplicaLocation {
    ReplicaLocation { node: NodeId(node), shard: ShardId(1), replica: ReplicaId(node) }
}

pub(crate) fn fingerprint(index: u64, term: u64, hash: u64) -> EntryFingerprint {
    EntryFingerprint { index: LogIndex(index), term: Term(term), hash }
}

pub(crate) fn appended(node: u64, index: u64, term: u64, hash: u64) -> Fact {
    Fact::Appended { place: place(node), entry: fingerprint(index, term, hash) }
}

pub(crate) fn committed(node: u64, index: u64) -> Fact {
    committed_in(node, index, 0)
}

pub(crate) fn committed_in(node: u64, index: u64, term: u64) -> Fact {
    Fact::Committed { place: place(node), index: LogIndex(index), term: Term(term) }
}

pub(crate) fn leads(node: u64, term: u64, last_index: u64) -> Fact {
    Fact::BecameLeader { place: place(node), term: Term(term), last_index: LogIndex(last_index) }
}

pub(crate) fn applied(node: u64, index: u64, term: u64, commands: Vec<AppliedCommand>) -> Fact {
    Fact::Applied { place: place(node), entry: fingerprint(index, term, index), commands }
}

/// Returns a fact in which node 1 applies an entry with a single put to the key `k`, at the given revision.
pub(crate) fn put(index: u64, term: u64, revision: u64, value: &str) -> Fact {
    let write = AppliedWrite { key: "k".into(), value: Some(value.into()) };
    let outcome = CommandOutcome::Written { revision: Revision(revision), previous: Previous::NotAsked };
    applied(1, index, term, vec![AppliedCommand { stamp: None, write: Some(write), outcome }])
}

/// Returns a fact in which a replica starts and recovers `entries`, in a log truncated at index 1, term 1.
pub(crate) fn started(node: u64, term: u64, vote: Option<u64>, commit: u64, entries: &[EntryFingerprint]) -> Fact {
    Fact::Started {
        place: place(node),
        start: 1,
        term: Term(term),
        vote: vote.map(ReplicaId),
        commit: LogIndex(commit),
        boundary: (LogIndex(1), Term(1)),
        entries: entries.to_vec(),
    }
}

/// Returns a fact that makes `voters` the voters of shard 1 from `index` onwards. Each replica id equals its node id.
pub(crate) fn configured(index: u64, voters: &[u64]) -> Fact {
    let configuration = Configuration {
        voters: voters.iter().copied().map(ReplicaId).collect(),
        nodes: voters.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect(),
        ..Configuration::default()
    };
    Fact::Configured { shard: ShardId(1), index: LogIndex(index), configuration }
}

/// Feeds facts to `check` as consecutive events one millisecond apart, and returns the first violation.
pub(crate) fn check_facts(
    facts: &[Fact],
    mut check: impl FnMut(Moment, &Fact) -> Result<(), Violation>,
) -> Result<(), Violation> {
    facts.iter().enumerate().try_for_each(|(i, fact)| {
        let event = i as u64 + 1;
        check(Moment { event, micros: event * 1_000 }, fact)
    })
}
