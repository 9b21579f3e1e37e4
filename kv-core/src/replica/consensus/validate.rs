//! Checks of a peer's message before raft sees it.
//!
//! raft stops the process on a message that no honest peer sends (a commit index beyond the log, a conflict below it).
//! Such a message is refused and counted here. Message kinds that are local to a process have no form in
//! [`RaftMessage`] at all.
//!
//! A leader's message that differs from entries committed here proves that the logs have parted, and takes the replica
//! out of service. That may be an append, or a snapshot: it is judged when it is offered, and again when its files have
//! come.
//!
//! A lying voter is left with lies that an honest one could have told: a vote that was never its to give, the
//! recognition of a leader that it has helped to depose, an index for a follower's reads that is too low. They can cost
//! its own shards their safety, as in any Raft, and no other shard anything.
//!
//! Invariant: an entry that changes the configuration is taken only if it states a change that this build knows.

use super::{Consensus, members::change_of};
use crate::{
    model::{
        level::Level,
        shard_map::CheckedMap,
        types::{LogIndex, NodeId, Term},
    },
    storage::log::record::EntryKind,
    turn::{
        io::MessageRefusal,
        message::{ClaimedLeadership, RaftMessage, RaftMessageKind},
    },
};

/// The largest index of a message that is taken. Far above what any log reaches, and far below what a u64 holds: an
/// index is counted on from here without an overflow.
pub(crate) const INDEX_MAX: u64 = u64::MAX / 2;
/// How far a message's term may be ahead of the replica's own. No honest replica is so many elections behind. A bound
/// on terms themselves would not do: a replica takes over any greater term that it hears of, so that one lie could
/// bring a group up to the bound and leave it without leaders.
pub(crate) const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The treatment of a message from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MessageAction {
    /// Raft may see it.
    Step,
    /// It comes out of order, or at the wrong time: it is dropped silently, as a network would.
    Drop,
    /// No honest peer sends it.
    Refuse(MessageRefusal),
    /// It proves that this replica's log is not the group's.
    Quarantine(&'static str),
}

/// Judges a message that came from this node.
pub(crate) fn check_message(
    consensus: &Consensus,
    from: NodeId,
    message: &RaftMessage,
    map: &CheckedMap,
) -> MessageAction {
    if message.to != consensus.id {
        return MessageAction::Refuse(MessageRefusal::OtherReplica);
    }

    // A node may speak only for its own replica. Otherwise one faulty node could cast the votes of a majority.
    if consensus.place_of(message.from, map) != Some(from) {
        return MessageAction::Refuse(MessageRefusal::SenderNotInGroup);
    }

    // raft takes a message of term 0 for a local one, and skips its checks of the term.
    if message.term.0 == 0 {
        return MessageAction::Refuse(MessageRefusal::NoTerm);
    }
    if !is_in_range(consensus, message) {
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
        // raft panics on a commit index beyond its log. An honest leader sends no more than this replica has
        // acknowledged.
        RaftMessageKind::Heartbeat if message.commit > consensus.last_index() => {
            if message.term.0 < consensus.raft.raft.term {
                // It comes from an old leader. raft answers with the newer term, and ignores the commit index.
                return MessageAction::Step;
            }
            MessageAction::Refuse(MessageRefusal::CommitBeyondLog)
        }
        // raft would campaign at once, and look for entries that the snapshot has replaced.
        RaftMessageKind::TimeoutNow if consensus.is_installing() => {
            point!(TimeoutNowWhileInstalling);
            MessageAction::Drop
        }
        // The leader would count entries that it does not have as replicated.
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

/// A snapshot stands for all entries that are committed up to its mark. raft compares terms only to see whether it
/// needs the snapshot. One exactly at the commit index, with another term, it would put in the place of entries
/// that were committed here.
fn check_snapshot(consensus: &Consensus, message: &RaftMessage) -> MessageAction {
    let diverged = message.snapshot.as_ref().is_some_and(|mark| has_diverged(consensus, mark.index, mark.term));
    if diverged && message.term.0 >= consensus.raft.raft.term {
        return MessageAction::Quarantine(
            "a leader's snapshot differs from this log at an index that is committed here",
        );
    }
    MessageAction::Step
}

/// Whether another term than this stands at an index that is committed here.
pub(crate) fn has_diverged(consensus: &Consensus, index: LogIndex, term: Term) -> bool {
    // This looks at raft's log, not at the store: entries that raft took over earlier in this turn may be committed by
    // now and not yet in the store.
    let own = consensus.raft.raft.raft_log.term(index.0);
    index <= consensus.commit() && own.is_ok_and(|own| own != 0 && own != term.0)
}

fn check_append(consensus: &Consensus, message: &RaftMessage) -> MessageAction {
    // raft takes the term of an index that is not in its log for 0, so that an append of term 0 would fit anywhere.
    if message.log_term == Term(0) {
        return MessageAction::Refuse(MessageRefusal::NoPreviousTerm);
    }

    // raft trusts the entries of an append. They must follow each other without a gap, and their terms must neither
    // fall nor exceed the leader's.
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        if entry.index != index.next() {
            return MessageAction::Refuse(MessageRefusal::EntriesNotContiguous);
        }
        if entry.term < term || entry.term > message.term {
            return MessageAction::Refuse(MessageRefusal::EntryTermsInvalid);
        }
        let is_known = || consensus.level >= Level::MEMBERS && change_of(&entry.context, entry.kind).is_some();
        if entry.kind != EntryKind::Commands && !is_known() {
            return MessageAction::Refuse(MessageRefusal::UnknownConfigurationChange);
        }
        (index, term) = (entry.index, entry.term);
    }

    // Only a current leader can prove that the logs have parted. raft ignores the entries of an older one.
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

/// Whether no number in the message could make another overflow. The entries' indexes follow from the message's,
/// their terms are at most its own.
fn is_in_range(consensus: &Consensus, message: &RaftMessage) -> bool {
    let mark = message.snapshot.as_ref();
    let indexes = [message.index, message.commit, message.reject_hint, mark.map_or(LogIndex(0), |mark| mark.index)];
    let terms = [message.term, message.log_term, message.commit_term, mark.map_or(Term(0), |mark| mark.term)];
    let term_max = term_max(consensus);
    indexes.iter().all(|index| index.0 <= INDEX_MAX) && terms.iter().all(|term| *term <= term_max)
}

/// The greatest term of which a peer may speak.
pub(crate) fn term_max(consensus: &Consensus) -> Term {
    Term(consensus.term().0.saturating_add(TERMS_AHEAD_MAX))
}

/// Whether this replica still takes the sender of a round for its leader.
///
/// Invariant: it does so only while its own term is that leader's, whatever else it knows or lacks. It need not
/// have a proven state: its answer counts wherever its vote does. It need not have synced its term either:
/// [`crate::turn::rounds`] has the proof.
///
/// # Errors
/// If no honest replica makes this claim.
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
    if claimed.term == Term(0) || claimed.term > term_max(consensus) {
        return Err(MessageRefusal::OutOfRange);
    }
    Ok(claimed.term == consensus.term() && !consensus.is_out_of_service)
}
