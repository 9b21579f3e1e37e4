//! Errors for requests that this replica can't serve, with the advice where to go instead.

use std::borrow::Cow;

use crate::{
    model::{
        error::{Error, ErrorKind},
        level::Level,
        ring,
        shard_map::ShardRow,
        types::{Epoch, Key, NodeId, Position},
    },
    replica::{
        consensus::Consensus,
        machine::{Machine, Phase},
    },
    state::ShardState,
    turn::Context,
};

/// How long a client should wait before it retries at a shard without a leader, in milliseconds.
pub(super) const NO_LEADER_RETRY_MS: u64 = 50;
/// A client retries after so many milliseconds if the cause ends with one of the shard's next commits.
pub(super) const NEXT_COMMIT_RETRY_MS: u64 = 10;
/// The same if the nodes have to agree on a new level first.
const LEVEL_RETRY_MS: u64 = 200;

/// The shard's row and leader, which a refusal carries for the client's map.
pub(super) fn hint(consensus: &Consensus, cx: &Context<'_>) -> (Option<ShardRow>, Option<NodeId>) {
    (cx.map.row(consensus.shard()).cloned(), consensus.leader())
}

/// Another replica leads, or none.
pub(super) fn not_leading(consensus: &Consensus, cx: &Context<'_>) -> Error {
    let (row, leader) = hint(consensus, cx);
    let shard = consensus.shard();
    let error = match leader.filter(|leader| *leader != cx.node) {
        Some(leader) => Error::not_applied(ErrorKind::NotLeader, format!("node {leader} leads shard {shard}")),
        None => Error::not_applied(ErrorKind::NoQuorum, format!("shard {shard} has no leader now"))
            .with(|detail| detail.retry_after_ms = Some(NO_LEADER_RETRY_MS)),
    };
    error.with(|detail| (detail.row, detail.leader) = (row, leader))
}

/// The replica has no state to serve from, or one that is not to be shown.
pub(super) fn not_serving(machine: &Machine) -> Error {
    let (kind, message) = match machine.phase() {
        _ if machine.is_disputed() => (
            ErrorKind::Corrupt,
            Cow::Borrowed(
                "the shard's replicas hold different states and no majority agrees on one; see the log of its nodes",
            ),
        ),
        Phase::Quarantined(reason) => {
            (ErrorKind::Corrupt, Cow::Owned(format!("the replica here is out of service: {reason}")))
        }
        Phase::Removed => (ErrorKind::NoQuorum, Cow::Borrowed("the shard has moved to other nodes")),
        Phase::Stateless => (ErrorKind::NoQuorum, Cow::Borrowed("the replica is waiting for its state from a peer")),
        Phase::Loading | Phase::Live(_) => (ErrorKind::NoQuorum, Cow::Borrowed("the replica is verifying its state")),
    };
    Error::not_applied(kind, message).with(|detail| detail.retry_after_ms = Some(NO_LEADER_RETRY_MS))
}

/// Checks that the replica leads, with a state that it may show.
#[inline]
pub(super) fn check_leading(consensus: &Consensus, machine: &Machine, cx: &Context<'_>) -> Result<(), Error> {
    let leads = consensus.leads();
    let has_state = machine.state().is_some();
    let is_disputed = machine.is_disputed();
    point!(RefusedUnverified if leads && !has_state);
    point!(RefusedInDispute if leads && is_disputed);
    if machine.is_quarantined() || (leads && (!has_state || is_disputed)) {
        return Err(not_serving(machine));
    }
    if leads { Ok(()) } else { Err(not_leading(consensus, cx)) }
}

/// Whether the shard takes commands of a level, and its leader knows the time if they need it.
pub(super) fn check_extended(
    machine: &Machine,
    level: Level,
    needs_time: bool,
    consensus: &Consensus,
) -> Result<(), Error> {
    let state = machine.state().ok_or_else(|| not_serving(machine))?;
    let (message, retry_ms) = if state.level() < level {
        (
            "the nodes have not yet agreed that they all support this; all must be running a version that does",
            LEVEL_RETRY_MS,
        )
    } else if needs_time && (state.applied().1 != consensus.term() || machine.awaits_time_estimates()) {
        ("the shard's new leader is catching up", NEXT_COMMIT_RETRY_MS)
    } else {
        return Ok(());
    };
    Err(Error::not_applied(ErrorKind::NoQuorum, message).with(|detail| detail.retry_after_ms = Some(retry_ms)))
}

/// Checks arc and epoch against the replicated state. Once members can change, a row's epoch also grows when its
/// replicas change, of which the state knows nothing: then only the key decides.
///
/// # Errors
/// If the client's map is old.
pub(super) fn check_row(
    state: &ShardState,
    epoch: Option<Epoch>,
    key: &Key,
    consensus: &Consensus,
    cx: &Context<'_>,
) -> Result<(), Error> {
    let knows_epoch = state.level() < Level::MEMBERS;
    let (kind, why) = if epoch.is_some_and(|epoch| knows_epoch && epoch != state.epoch()) {
        point!(RefusedForEpoch);
        (ErrorKind::StaleEpoch, "the shard's entry in the map has changed since the request was routed")
    } else if !state.owns(key) {
        point!(RefusedForArc);
        (ErrorKind::NotLeader, "the key is not in this shard's arc")
    } else {
        return Ok(());
    };
    Err(with_redirect(Error::not_applied(kind, why), state, ring::position(key.as_bytes()), consensus, cx))
}

/// Adds to a refusal where a position may be found. The map may not name yet the shard that it belongs to.
pub(super) fn with_redirect(
    error: Error,
    state: &ShardState,
    position: Position,
    consensus: &Consensus,
    cx: &Context<'_>,
) -> Error {
    let (row, leader) = match state.split_child_at(position) {
        Some(split_child) => (Some(split_child.row()), None),
        None => hint(consensus, cx),
    };
    error.with(|detail| (detail.row, detail.leader) = (row, leader))
}
