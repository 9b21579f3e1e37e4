//! Detects *plain lies*, which are messages that no honest node would send under any circumstances. This file defines
//! them independently of the core. A node must reject and count each of them, by sender and shard, in the turn that
//! handles it. A list with lies about several shards counts as one lie.
//!
//! *Not covered*: lies that depend on the node's current state (such as a commit index beyond its log, or a snapshot
//! offer from an old leader), and replicas that are out of service, which ignore all messages.

use std::collections::BTreeMap;

use kv_core::{
    checkpoint::job::Manifest,
    io::{Input, Notice, Output},
    log::record::EntryKind,
    message::{
        ClaimedLeadership, LEADERSHIPS_MAX, LeadershipRound, PeerMessage, REPORTED_MARKS_MAX, RaftMessage,
        RaftMessageKind,
    },
    node::Node,
    shard_map::{CheckedMap, ShardMap, ShardRow},
    types::{LogIndex, NodeId, ShardId, Term},
};

/// Upper bound on valid log indexes. No Raft log ever exceeds it.
const INDEX_MAX: u64 = u64::MAX / 2;
/// Exclusive upper bound on valid Raft terms. Replicas accept terms that are far ahead, but no run reaches this one.
const TERM_MAX: u64 = 1 << 62;

/// The number of forged messages, by sender and by the shard that they concern.
pub(super) type Lies = BTreeMap<(NodeId, LieSubject), u64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LieSubject {
    One(Option<ShardId>),
    /// The forged message refers to several shards. It is rejected as a whole if it is invalid for any of them.
    Several,
}

/// The ReadIndex requests that a node sent in its last turn. Maps each shard to the request's recipient and number.
pub(super) type FreshProbes = BTreeMap<ShardId, (NodeId, u64)>;

/// The leadership confirmation and ReadIndex requests that a node has sent to other nodes.
#[derive(Default)]
pub(super) struct OutstandingRequests {
    /// The last leadership confirmation round that the node started.
    pub(super) round: Option<LeadershipRound>,
    /// The ReadIndex requests that the node sent in its last turn.
    pub(super) probes: FreshProbes,
}

impl OutstandingRequests {
    /// Returns whether `from` is answering a pending ReadIndex request that was sent to a different node. A request
    /// counts as pending until its sender receives an input that may have completed it.
    fn answers_for_another(&self, from: NodeId, message: &PeerMessage) -> bool {
        let PeerMessage::ReadProbeAnswer { shard, probe, .. } = message else { return false };
        self.probes.get(shard).is_some_and(|(of, asked)| of != &from && asked == probe)
    }

    /// Removes the pending ReadIndex requests that `input` may have completed or cancelled.
    fn end(&mut self, input: &Input) {
        match input {
            Input::Request(_) | Input::Synced(_) => {}
            Input::Peer { from, message } if self.answers_for_another(*from, message) => {}
            Input::Peer { message, .. } => self.probes.retain(|shard, _| message.shard() != Some(*shard)),
            _ => self.probes.clear(),
        }
    }
}

/// Examines the inputs that a node is about to handle, and counts the messages that no honest node would send.
pub(super) fn lies(at: &Node, map: &ShardMap, mut asked: OutstandingRequests, inputs: &[Input]) -> Lies {
    let mut lies = Lies::new();
    for input in inputs {
        let answers_for_another = match input {
            Input::Peer { from, message } => asked.answers_for_another(*from, message),
            _ => false,
        };
        asked.end(input);

        let Input::Peer { from, message } = input else { continue };
        let (is_lie, about) = match message {
            PeerMessage::LeadershipAsk { leaderships, .. } => {
                (is_lying_request(map, at.id(), *from, leaderships), LieSubject::Several)
            }
            PeerMessage::LeadershipAnswer { round, shards, .. } => {
                let lies =
                    asked.round.is_some_and(|asked| is_lying_response(map, at.id(), *from, asked, *round, shards));
                (lies, LieSubject::Several)
            }
            message => {
                (answers_for_another || is_plain_lie(map, at.id(), *from, message), LieSubject::One(message.shard()))
            }
        };
        if is_lie && is_in_service(at, about) {
            *lies.entry((*from, about)).or_default() += 1;
        }
    }
    lies
}

/// Asserts that `outputs` shows that the node rejected and counted every forged message in `lies`. Returns the number
/// of those messages.
pub(super) fn check(at: &Node, lies: &Lies, outputs: &[Output]) -> u64 {
    let refused = |whose: &NodeId, about: Option<Option<ShardId>>| {
        let is_theirs = |output: &&Output| match output {
            Output::Notice(Notice::Refused { from, shard, .. }) => {
                from == whose && about.is_none_or(|about| *shard == about)
            }
            _ => false,
        };
        outputs.iter().filter(is_theirs).count() as u64
    };

    let received = || lies.iter().filter(|((_, about), _)| is_in_service(at, *about));
    for ((from, about), sent) in received() {
        let (sent, refused) = match about {
            LieSubject::One(shard) => (*sent, refused(from, Some(*shard))),
            LieSubject::Several => {
                let all = received().filter(|((other, _), _)| other == from).map(|(_, sent)| sent).sum();
                (all, refused(from, None))
            }
        };
        assert!(refused >= sent, "of {sent} plain lies of node {from} about {about:?} {refused} were refused");
    }
    received().map(|(_, sent)| sent).sum()
}

/// Returns whether the replica that a forged message addresses is in service. A replica that is out of service, either
/// before or after an event loop turn, doesn't have to validate that turn's messages.
fn is_in_service(at: &Node, about: LieSubject) -> bool {
    let LieSubject::One(Some(shard)) = about else { return true };
    !at.shard_status(shard).is_some_and(|status| status.quarantined)
}

/// Returns a shard's row in the shard map, if both nodes hold a replica of the shard.
fn shared_row(map: &ShardMap, shard: ShardId, nodes: [NodeId; 2]) -> Option<&ShardRow> {
    let row = map.shards.iter().find(|row| row.shard == shard)?;
    nodes.iter().all(|node| row.replica_on(*node).is_some()).then_some(row)
}

fn is_lying_request(map: &ShardMap, to: NodeId, from: NodeId, claimed: &[ClaimedLeadership]) -> bool {
    let is_lie = |claimed: &ClaimedLeadership| {
        let replica = shared_row(map, claimed.shard, [to, from]).and_then(|row| row.replica_on(to));
        replica != Some(claimed.replica) || claimed.term == Term(0) || claimed.term.0 >= TERM_MAX
    };
    claimed.is_empty() || claimed.len() > LEADERSHIPS_MAX || claimed.iter().any(is_lie)
}

fn is_lying_response(
    map: &ShardMap,
    to: NodeId,
    from: NodeId,
    asked: LeadershipRound,
    answered: LeadershipRound,
    shards: &[ShardId],
) -> bool {
    // A response to a round from before the node's last restart may simply be late.
    let is_lie =
        answered.number > asked.number || shards.iter().any(|shard| shared_row(map, *shard, [to, from]).is_none());
    shards.is_empty() || shards.len() > LEADERSHIPS_MAX || (answered.run == asked.run && is_lie)
}

/// Returns whether a message is one that no honest node would send. Messages that list several shards are checked by
/// `is_lying_request` and `is_lying_response` instead.
pub(super) fn is_plain_lie(map: &ShardMap, to: NodeId, from: NodeId, message: &PeerMessage) -> bool {
    let row = message.shard().and_then(|shard| shared_row(map, shard, [to, from]));
    match (message, row) {
        (PeerMessage::MapTell(sent), _) => is_impossible(sent),
        (PeerMessage::DescribeNode(own), _) => own.node != from || own.weight == 0,
        (
            PeerMessage::MapAsk { .. }
            | PeerMessage::MapChanges(_)
            | PeerMessage::LeadershipAsk { .. }
            | PeerMessage::LeadershipAnswer { .. },
            _,
        ) => false,
        // A node can't verify another node's measurements or health assessments.
        (PeerMessage::Ping(_) | PeerMessage::Pong(_) | PeerMessage::DiskUsage(_) | PeerMessage::Unheard { .. }, _) => {
            false
        }

        (_, None) => true,
        (PeerMessage::ReadProbeAnswer { index, .. }, _) => index.is_some_and(|index| index.0 > INDEX_MAX),
        (PeerMessage::Raft { message, .. }, Some(row)) => {
            message.snapshot.is_some() || is_plain_raft_lie(row, to, from, message)
        }
        (PeerMessage::Marks { report, .. }, Some(_)) => {
            let rises = report.checkpoints.is_sorted_by(|one, next| one.index < next.index);
            !rises || report.checkpoints.len() > REPORTED_MARKS_MAX
        }
        (PeerMessage::SnapshotOffer { manifest, message, .. }, Some(row)) => {
            let mark = message.as_ref().and_then(|message| message.snapshot.as_ref());
            let differs = mark.is_some_and(|mark| (mark.index, mark.term) != (manifest.index, manifest.term));
            let message = message.as_ref();
            is_invalid_manifest(manifest)
                || differs
                || message.is_some_and(|message| mark.is_none() || is_plain_raft_lie(row, to, from, message))
        }
        _ => false,
    }
}

/// Returns whether a shard map is invalid, or has an impossibly high version.
fn is_impossible(sent: &ShardMap) -> bool {
    sent.version.0 > INDEX_MAX || CheckedMap::new(sent.clone()).is_err()
}

fn is_invalid_manifest(manifest: &Manifest) -> bool {
    let is_name = |name: &str| name.starts_with("base-") || name.starts_with("delta-");
    manifest.files.is_empty()
        || !manifest.files.iter().all(|file| is_name(&file.name))
        || manifest.index.0 > INDEX_MAX
        || manifest.term.0 == 0
        || manifest.term.0 >= TERM_MAX
}

fn is_plain_raft_lie(row: &ShardRow, to: NodeId, from: NodeId, message: &RaftMessage) -> bool {
    let mark = message.snapshot.as_ref();
    let indexes = [message.index, message.commit, message.reject_hint, mark.map_or(LogIndex(0), |mark| mark.index)];
    let terms = [message.term, message.log_term, message.commit_term, mark.map_or(Term(0), |mark| mark.term)];
    row.replica_on(to) != Some(message.to)
        || row.replica_on(from) != Some(message.from)
        || message.term == Term(0)
        || indexes.iter().any(|index| index.0 > INDEX_MAX)
        || terms.iter().any(|term| term.0 >= TERM_MAX)
        || mark.is_some() != (message.kind == RaftMessageKind::Snapshot)
        || message.request_snapshot != LogIndex(0)
        || match message.kind {
            RaftMessageKind::Append => has_misplaced_entries(message),
            // Raft ignores entries in these messages, and may drop them without inspecting them.
            RaftMessageKind::Heartbeat | RaftMessageKind::TimeoutNow => false,
            _ => !message.entries.is_empty(),
        }
}

/// Returns whether an append message is malformed: its entries can't follow the stated preceding entry, because of
/// their indexes, terms or kinds.
fn has_misplaced_entries(append: &RaftMessage) -> bool {
    let places = [(append.index, append.log_term)].into_iter();
    let places: Vec<_> = places.chain(append.entries.iter().map(|entry| (entry.index, entry.term))).collect();
    append.log_term == Term(0)
        || places.array_windows().any(|[a, b]| b.0.0 != a.0.0 + 1 || b.1 < a.1)
        || append.entries.iter().any(|entry| entry.term > append.term || entry.kind != EntryKind::Commands)
}
