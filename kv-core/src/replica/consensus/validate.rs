//! Validates a peer's message before it is passed to Raft.
//!
//! raft-rs panics on messages that a correct peer would never send, such as a commit index beyond the end of the log or
//! a conflict below the commit index. Such messages are rejected and counted here. Message types that are local to a
//! process can't be represented in [`RaftMessage`] at all.
//!
//! A message from a leader that contradicts locally committed entries shows that the logs have diverged, and takes the
//! replica out of service. This applies to appends and to snapshots, which are checked when they are offered and again
//! once their files have arrived.
//!
//! A malicious voter is limited to messages that a correct one could also have sent: granting a vote that it shouldn't,
//! confirming a leader that it helped depose, or returning a ReadIndex that is too low. As in any Raft implementation,
//! these can violate safety for its own shards, but they can't affect other shards.
//!
//! Invariant: a configuration change entry is only accepted if this build understands the change.

use super::{Consensus, members::change_of};
use crate::{
    model::{
        shard_map::CheckedMap,
        types::{LogIndex, NodeId, TERM_BUMP, Term},
    },
    storage::log::record::EntryKind,
    turn::{
        io::MessageRefusal,
        message::{ClaimedLeadership, RaftMessage, RaftMessageKind},
    },
};

/// Maximum log index accepted in a peer's message. It is far above what any log reaches, and far enough below
/// `u64::MAX` that incrementing an index can't overflow.
pub(crate) const INDEX_MAX: u64 = u64::MAX / 2;
/// Maximum amount by which a message's term may exceed the replica's own term. No correct replica falls this many
/// elections behind. An absolute limit on terms wouldn't work: a replica adopts any higher term that it receives, so
/// one bogus message could push a group to the limit and leave it unable to elect a leader.
pub(crate) const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The result of validating a Raft message from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MessageAction {
    /// Pass the message to Raft.
    Step,
    /// Drop the message silently, as the network might, because it arrived out of order or at the wrong time.
    Drop,
    /// Reject the message, because a correct peer would never send it.
    Refuse(MessageRefusal),
    /// Take the replica out of service, because the message shows that its log has diverged from the group's.
    Quarantine(&'static str),
}

/// Validates a Raft message received from node `from`, and returns what to do with it.
pub(crate) fn check_message(
    consensus: &Consensus,
    from: NodeId,
    message: &RaftMessage,
    map: &CheckedMap,
) -> MessageAction {
    if message.to != consensus.id {
        return MessageAction::Refuse(MessageRefusal::OtherReplica);
    }

    // A node may only send messages for its own replica. Otherwise one faulty node could cast a quorum of votes.
    if consensus.place_of(message.from, map) != Some(from) {
        return MessageAction::Refuse(MessageRefusal::SenderNotInGroup);
    }

    // Raft treats a message with term 0 as local, and skips its term checks.
    if message.term.0 == 0 {
        return MessageAction::Refuse(MessageRefusal::NoTerm);
    }
    if !is_in_range(consensus, message, map) {
        return MessageAction::Refuse(MessageRefusal::OutOfRange);
    }
    if message.snapshot.is_some() != (message.kind == RaftMessageKind::Snapshot) {
        return MessageAction::Refuse(MessageRefusal::SnapshotMetadataMisplaced);
    }
    if message.request_snapshot != LogIndex(0) {
        return MessageAction::Refuse(MessageRefusal::SnapshotRequested);
    }

    match message.kind {
        RaftMessageKind::Append => check_append(consensus, message),
        // Raft panics on a commit index beyond the end of its log. A correct leader never sends one higher than this
        // replica has acknowledged.
        RaftMessageKind::Heartbeat if message.commit > consensus.last_index() => {
            if message.term.0 < consensus.raft.raft.term {
                // The heartbeat is from an old leader. Raft responds with the newer term and ignores the commit index.
                return MessageAction::Step;
            }
            MessageAction::Refuse(MessageRefusal::CommitBeyondLog)
        }
        // Raft would campaign immediately, and try to read entries that the snapshot replaced.
        RaftMessageKind::TimeoutNow if consensus.is_installing() => {
            point!(TimeoutNowWhileInstalling);
            MessageAction::Drop
        }
        // The leader would count entries that it doesn't have as replicated.
        RaftMessageKind::AppendResponse
            if consensus.leads()
                && message.term == consensus.term()
                && !message.reject
                && message.index > consensus.last_index() =>
        {
            MessageAction::Refuse(MessageRefusal::UnsentEntriesAcknowledged)
        }
        _ if !message.entries.is_empty() => MessageAction::Refuse(MessageRefusal::EntriesWithoutAppend),
        RaftMessageKind::Snapshot => check_snapshot(consensus, message),
        _ => MessageAction::Step,
    }
}

/// Checks that a snapshot doesn't contradict locally committed entries.
///
/// Raft decides whether it needs a snapshot by comparing terms only. Without this check, it would install a snapshot
/// that is exactly at the commit index but has a different term, and so replace entries that were already committed.
fn check_snapshot(consensus: &Consensus, message: &RaftMessage) -> MessageAction {
    let diverged = message.snapshot.as_ref().is_some_and(|mark| has_diverged(consensus, mark.index, mark.term));
    if diverged && message.term.0 >= consensus.raft.raft.term {
        return MessageAction::Quarantine(
            "a leader's snapshot differs from this log at an index that is committed here",
        );
    }
    MessageAction::Step
}

/// Returns whether the entry at `index` is committed locally with a term other than `term`.
pub(crate) fn has_diverged(consensus: &Consensus, index: LogIndex, term: Term) -> bool {
    // Read Raft's log rather than the store, because entries that Raft accepted earlier in this turn may already be
    // committed without being in the store yet.
    let own = consensus.raft.raft.raft_log.term(index.0);
    index <= consensus.commit() && own.is_ok_and(|own| own != 0 && own != term.0)
}

fn check_append(consensus: &Consensus, message: &RaftMessage) -> MessageAction {
    // Raft uses term 0 for an index that isn't in its log, so an append with a previous term of 0 would match anywhere.
    if message.log_term == Term(0) {
        return MessageAction::Refuse(MessageRefusal::NoPreviousTerm);
    }

    // Raft doesn't validate an append's entries. They must be contiguous, and their terms must neither decrease nor
    // exceed the leader's term.
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        if entry.index != index.next() {
            return MessageAction::Refuse(MessageRefusal::EntriesNotContiguous);
        }
        if entry.term < term || entry.term > message.term {
            return MessageAction::Refuse(MessageRefusal::EntryTermsInvalid);
        }
        if entry.kind != EntryKind::Commands && change_of(&entry.context, entry.kind).is_none() {
            return MessageAction::Refuse(MessageRefusal::UnknownConfigurationChange);
        }
        (index, term) = (entry.index, entry.term);
    }

    // Only a current leader's message can show that the logs have diverged. Raft ignores entries from an older leader.
    if message.term.0 < consensus.raft.raft.term {
        return MessageAction::Step;
    }
    if has_diverged(consensus, message.index, message.log_term)
        || message.entries.iter().any(|entry| has_diverged(consensus, entry.index, entry.term))
    {
        return MessageAction::Quarantine("a leader's log differs from this one at an index that is committed here");
    }
    MessageAction::Step
}

/// Returns whether all indexes and terms in the message are small enough not to cause an overflow. Entries need no
/// separate check, because their indexes follow from the message's index and their terms can't exceed its term.
fn is_in_range(consensus: &Consensus, message: &RaftMessage, map: &CheckedMap) -> bool {
    let mark = message.snapshot.as_ref();
    let indexes = [message.index, message.commit, message.reject_hint, mark.map_or(LogIndex(0), |mark| mark.index)];
    let terms = [message.term, message.log_term, message.commit_term, mark.map_or(Term(0), |mark| mark.term)];
    indexes.iter().all(|index| index.0 <= INDEX_MAX) && terms.iter().all(|term| accepts_term(consensus, *term, map))
}

/// Returns whether `term` is acceptable in a message from a peer. A new replica starts at term 0, so the limit includes
/// the amount by which the cluster's recoveries have raised all terms.
pub(crate) fn accepts_term(consensus: &Consensus, term: Term, map: &CheckedMap) -> bool {
    let excess = term.0.saturating_sub(consensus.term().0).saturating_sub(TERMS_AHEAD_MAX);
    // Counting the recoveries visits every shard, which ordinary messages must avoid.
    excess == 0 || excess <= map.map().recoveries().saturating_mul(TERM_BUMP)
}

/// Returns whether this replica still recognizes the sender of a ReadIndex leadership check as its leader.
///
/// Invariant: the replica only accepts a leader whose term equals its own. Like a vote, the answer doesn't require a
/// loaded and verified state machine, since both count towards the same quorums. Nor does the term have to be synced to
/// disk; see [`crate::turn::rounds`] for the proof.
///
/// # Errors
/// Fails if `claimed` is invalid, meaning that a correct leader would never send it.
pub(crate) fn accepts_leader(
    consensus: &Consensus,
    from: NodeId,
    claimed: ClaimedLeadership,
    map: &CheckedMap,
) -> Result<bool, MessageRefusal> {
    if claimed.replica != consensus.id {
        return Err(MessageRefusal::OtherReplica);
    }
    if !consensus.may_be_on(from, map) {
        return Err(MessageRefusal::SenderNotInGroup);
    }
    if claimed.term == Term(0) || !accepts_term(consensus, claimed.term, map) {
        return Err(MessageRefusal::OutOfRange);
    }
    Ok(claimed.term == consensus.term() && !consensus.is_out_of_service)
}
