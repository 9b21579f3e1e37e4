//! Errors for requests that this replica can't serve, with hints about where and when to retry.

use std::borrow::Cow;

use crate::{
    model::{
        error::{Error, ErrorKind},
        level::Level,
        ring,
        shard_map::ShardRow,
        types::{Key, NodeId, Position},
    },
    replica::{
        consensus::Consensus,
        machine::{Machine, Phase},
    },
    state::ShardState,
    turn::Context,
};

/// How long a client should wait before retrying a shard that has no leader, in milliseconds.
pub(super) const NO_LEADER_RETRY_MS: u64 = 50;
/// How long a client should wait before retrying if the shard's next few commits will resolve the error, in
/// milliseconds.
pub(super) const NEXT_COMMIT_RETRY_MS: u64 = 10;
/// How long a client should wait before retrying a request that needs a higher feature level than the shard has
/// reached, in milliseconds.
const LEVEL_RETRY_MS: u64 = 200;

/// Returns the routing hints to attach to an error response: the shard's row in the shard map, and the shard's leader.
pub(super) fn hint(consensus: &Consensus, cx: &Context<'_>) -> (Option<ShardRow>, Option<NodeId>) {
    (cx.map.row(consensus.shard()).cloned(), consensus.leader())
}

/// Returns the error for a request that needs the leader, when another replica is the leader or there is none.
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

/// Returns the error for a request that can't be served because the replica's state is unavailable or disputed.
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

/// Checks that the replica is the leader and can serve requests: its state must be loaded, and the replicas' states
/// must not have diverged.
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

/// Checks that the shard has reached the feature level `level`, which it does a few ticks after the cluster. If
/// `needs_time` is set, also checks that a newly elected leader has caught up with the replicated clock by which the shard
/// expires keys.
pub(super) fn check_extended(
    machine: &Machine,
    level: Level,
    needs_time: bool,
    consensus: &Consensus,
) -> Result<(), Error> {
    let state = machine.state().ok_or_else(|| not_serving(machine))?;
    let (message, retry_ms) = if state.level() < level {
        ("the shard is being raised to the cluster's level", LEVEL_RETRY_MS)
    } else if needs_time && (state.applied().1 != consensus.term() || machine.awaits_time_estimates()) {
        ("the shard's new leader is catching up", NEXT_COMMIT_RETRY_MS)
    } else {
        return Ok(());
    };
    Err(Error::not_applied(ErrorKind::NoQuorum, message).with(|detail| detail.retry_after_ms = Some(retry_ms)))
}

/// Checks that the shard owns `key`.
///
/// # Errors
/// Fails if the client's shard map is stale.
pub(super) fn check_row(state: &ShardState, key: &Key, consensus: &Consensus, cx: &Context<'_>) -> Result<(), Error> {
    if state.owns(key) {
        return Ok(());
    }
    point!(RefusedForArc);
    let error = Error::not_applied(ErrorKind::NotLeader, "the key is not in this shard's arc");
    Err(with_redirect(error, state, ring::position(key.as_bytes()), consensus, cx))
}

/// Adds a routing hint for the hash ring `position` to `error`. The hint may name a split's child shard that is not in
/// the shard map yet.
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
