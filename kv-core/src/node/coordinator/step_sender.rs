//! Delivers two-phase commit steps to shard leaders, whether local or remote.
//!
//! A step is retried until it gets a response or its [`Relay`] gives up. Before each send, the step is divided
//! according to the current shard map, so it reaches the right shards after a split. Abandoning a step is safe, because
//! lock recovery cleans up whatever it leaves behind.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    own_requests::{OwnRequests, Requester},
    relayed_steps::{RelayedSteps, StepRecipient},
};
use crate::{
    model::{
        command::two_phase::{LockId, OnConflict, Resolution, Step, StepAnswer, StepFailure},
        error::{Error, ErrorKind},
        shard_map::CheckedMap,
        types::{NodeId, Position, ShardId, Time},
    },
    node::{environment::view::NodeView, local_shards::LocalShards},
    routing::router::{OperationKind, Relay, Retry},
    turn::{Context, PeerHealth, io::Operation, message::PeerMessage},
};

/// The timeout for the first phase of a two-phase commit (the `Prepare` step), in microseconds. It is short because the
/// transaction holds locks on other shards in the meantime.
const PREPARE_TIMEOUT_MICROS: u64 = 2_000_000;
/// The timeout for all two-phase commit steps other than `Prepare`, in microseconds.
const STEP_TIMEOUT_MICROS: u64 = 10_000_000;

/// Sends and retries this node's two-phase commit steps. A step goes to a local replica, directly to a peer, or to a
/// peer that relays it.
#[derive(Default)]
pub(super) struct StepSender {
    pending: BTreeMap<u64, PendingStep>,
    /// For each shard without a local replica, the node to try first. This is normally the node that responded most
    /// recently. After a node fails to respond, it is the next node in the shard's replica list.
    leaders: BTreeMap<ShardId, NodeId>,
    pub(super) own_requests: OwnRequests,
    pub(super) relayed_steps: RelayedSteps,
}

/// A two-phase commit step that is in flight or waiting to be retried. Its times are from the node's steady clock.
struct PendingStep {
    step: Step,
    purpose: StepPurpose,
    deadline: Time,
    /// The retry state that chooses which replica to try next. It is created when the step is first sent.
    relay: Option<Relay>,
    /// The node and shard from which a response is expected, or `None` while waiting to retry.
    sent_to: Option<(NodeId, ShardId)>,
    /// The time at which the response times out, or at which the retry backoff ends.
    due: Time,
    /// Whether the node that this two-phase commit step was sent to should relay it to the shard's leader. Each retry
    /// resets this flag.
    is_relayed: bool,
}

/// The reason why a two-phase commit step was sent, which determines how its result is handled.
#[derive(Clone, Copy)]
pub(super) enum StepPurpose {
    /// The step belongs to the transaction with the given number, which this node is coordinating.
    Transaction(u64),
    /// The two-phase commit step releases a transaction's locks. The value is the hash ring position of the
    /// transaction's primary key.
    Unlock(Position),
    /// The two-phase commit step is a cleanup: it removes locks that were already released from their primary shards'
    /// lists of committed locks.
    Forget,
}

/// A two-phase commit step that received a response or was abandoned. An abandoned step may still be applied.
pub(super) struct EndedStep {
    pub(super) step: Step,
    pub(super) purpose: StepPurpose,
    pub(super) result: Result<StepAnswer, ErrorKind>,
}

impl StepPurpose {
    fn fits(self, step: &Step) -> bool {
        match self {
            Self::Transaction(_) => !matches!(step, Step::Finish(_) | Step::Forget(_)),
            Self::Unlock(_) => matches!(step, Step::Resolve(_) | Step::Finish(_)),
            Self::Forget => matches!(step, Step::Forget(_)),
        }
    }
}

impl PendingStep {
    fn new(step: Step, purpose: StepPurpose, deadline: Time, relay: Option<Relay>, due: Time) -> Self {
        Self { step, purpose, deadline, relay, sent_to: None, due, is_relayed: false }
    }

    fn end(self, result: Result<StepAnswer, ErrorKind>) -> EndedStep {
        EndedStep { step: self.step, purpose: self.purpose, result }
    }
}

impl StepSender {
    /// Sends a two-phase commit step, divided into one part for each shard that it affects. Each part completes
    /// independently.
    pub(super) fn send(
        &mut self,
        step: Step,
        purpose: StepPurpose,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        debug_assert!(purpose.fits(&step), "a step is sent only for a purpose that can go on from its answer");
        let micros = if matches!(step, Step::Prepare(_) | Step::AwaitTurn(_)) {
            PREPARE_TIMEOUT_MICROS
        } else {
            STEP_TIMEOUT_MICROS
        };
        let deadline = cx.steady.plus_micros(micros);
        self.send_parts(None, PendingStep::new(step, purpose, deadline, None, deadline), shards, cx);
    }

    /// Sends a `Finish` step that releases `locks`. A lock's pending write is applied if the lock is in `listed`, the
    /// primary shard's list of committed locks. Otherwise the write is discarded.
    ///
    /// The transaction's decision can't be used in place of that list. A committed transaction can have a lock that is
    /// not listed, if a delayed `Prepare` step locked the key again after its release. And a lock can still be listed
    /// after the primary shard has discarded the decision.
    pub(super) fn finish(
        &mut self,
        primary: Position,
        locks: Vec<LockId>,
        listed: &[LockId],
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        let locks = locks.into_iter().map(|lock| (lock, Resolution::of(listed.contains(&lock)))).collect();
        self.send(Step::Finish(locks), StepPurpose::Unlock(primary), shards, cx);
    }

    /// Divides a two-phase commit step by shard, and sends each part. A step that affects only one shard keeps its
    /// `number` when it is resent, so that a late response to an earlier send is still accepted.
    fn send_parts(
        &mut self,
        number: Option<u64>,
        whole: PendingStep,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        let PendingStep { step, purpose, deadline, relay, .. } = whole;
        // The shard map may have changed since the last send. If a split divided the step, each part gets its own
        // number and retry state, so that a late response to the whole step is not mistaken for the response to a part.
        let parts = step.divide(|position| cx.map.row_at(position).map(|row| row.shard));
        let (number, relay) = if parts.len() == 1 { (number, relay) } else { (None, None) };
        for (shard, step) in parts {
            let number = number.unwrap_or_else(|| cx.unique.next_number());
            let mut part = PendingStep::new(step, purpose, deadline, relay.clone(), cx.steady);
            let receiver = shard.and_then(|shard| self.choose_receiver(&mut part, shard, shards, cx));
            let step = Box::new(part.step.clone());
            self.keep(number, part);
            match receiver {
                Some((node, shard)) if node == cx.node => {
                    let micros = deadline.micros_since(cx.steady);
                    self.own_requests.submit(Requester::Step(number), shard, Operation::Step(step), micros, shards, cx);
                }
                Some((to, shard)) => {
                    cx.send(to, PeerMessage::Step { shard: StepRecipient::Replica(shard).encode(), number, step });
                }
                None => shards.map_sync.fetch_soon(),
            }
        }
    }

    fn keep(&mut self, number: u64, pending: PendingStep) {
        let replaced = self.pending.insert(number, pending);
        assert!(replaced.is_none(), "no two steps under way have one number");
    }

    /// Chooses the node to send a two-phase commit step to, and sets the response timeout. Returns `None` if `shard` is
    /// not in the shard map.
    fn choose_receiver(
        &self,
        pending: &mut PendingStep,
        shard: ShardId,
        shards: &LocalShards<'_>,
        cx: &mut Context<'_>,
    ) -> Option<(NodeId, ShardId)> {
        let row = cx.map.row(shard)?;
        let relay = pending.relay.get_or_insert_with(|| {
            let leader = match shards.replicas.get(shard) {
                Some(replica) => replica.leader(),
                None => self.leaders.get(&shard).copied(),
            };
            Relay::new(cx.node, pending.deadline, OperationKind::SessionWrite, false).with_leader_hint(leader)
        });
        let (mut node, micros) = relay.next(row, cx.steady);
        // An unreachable node would cost the step a whole timeout, while its transaction holds other keys. Ask another
        // replica instead, which can relay the step.
        if !shards.peers.is_connected(node) {
            let nodes = row.replicas.iter().map(|place| place.node);
            let others: Vec<_> = nodes.filter(|other| *other != cx.node && shards.peers.is_connected(*other)).collect();
            node = cx.unique.next_number().checked_rem(others.len() as u64).map_or(node, |at| others[at as usize]);
        }
        // A local replica always replies, so it needs no timeout.
        pending.due = if node == cx.node { Time(u64::MAX) } else { cx.steady.plus_micros(micros) };
        pending.sent_to = Some((node, shard));
        pending.sent_to
    }

    /// Handles the response to a two-phase commit step. Returns the step if this response completed it or caused it to
    /// be abandoned. A step that was [admitted](StepAnswer::Admitted) is returned too, but stays in flight.
    pub(super) fn handle_response(
        &mut self,
        from: NodeId,
        number: u64,
        result: Result<StepAnswer, StepFailure>,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) -> Option<EndedStep> {
        // An unknown number belongs either to a step that this node relayed for a peer, or to one that already
        // completed.
        let Some(mut pending) = self.pending.remove(&number) else {
            self.relayed_steps.relay_response(number, result, cx.outputs);
            return None;
        };

        let awaited = pending.sent_to.filter(|(node, _)| *node == from).map(|(_, shard)| shard);
        match (result, awaited) {
            (Ok(StepAnswer::Admitted), _) => {
                // The transaction will now take higher keys, so a resent copy of this step must not wait.
                if let Step::Prepare(prepare) = &mut pending.step {
                    prepare.on_conflict = OnConflict::Refuse;
                    let (step, purpose) = (pending.step.clone(), pending.purpose);
                    self.keep(number, pending);
                    return Some(EndedStep { step, purpose, result: Ok(StepAnswer::Admitted) });
                }
            }
            // A successful response comes from the shard's Raft log, so it is valid no matter which send it belongs to.
            (Ok(answer), _) => {
                if let Some(shard) = awaited.filter(|shard| shards.replicas.get(*shard).is_none()) {
                    self.leaders.insert(shard, from);
                }
                return Some(pending.end(Ok(answer)));
            }
            (Err(failure), Some(shard)) => {
                // If the peer redirects to a leader that this node can't reach, ask the peer to relay the step, but
                // only once.
                if pending.is_relayed
                    || !RelayedSteps::should_relay(from, failure.leader, shards.peers, NodeView::of(cx))
                {
                    let retry = self.handle_failure(&mut pending, from, shard, failure, shards, cx);
                    return self.retry(number, pending, retry, failure.kind, shards, cx);
                }
                let shard = StepRecipient::RelayToLeader(shard).encode();
                cx.send(from, PeerMessage::Step { shard, number, step: Box::new(pending.step.clone()) });
                pending.is_relayed = true;
            }
            // Ignore the failure of an earlier send, which says nothing about the current one.
            (Err(_), None) => {}
        }

        self.keep(number, pending);
        None
    }

    /// Updates the cached leader hint after a two-phase commit step failed, and requests a newer shard map if needed.
    /// Returns whether and when to retry the step.
    fn handle_failure(
        &mut self,
        pending: &mut PendingStep,
        from: NodeId,
        shard: ShardId,
        failure: StepFailure,
        shards: &mut LocalShards<'_>,
        cx: &Context<'_>,
    ) -> Retry {
        // A local replica knows its shard's leader. For other shards the sender caches a guess, which this failure
        // invalidates. If the node was unresponsive, the shard's next replica becomes the new guess.
        let is_elsewhere = shards.replicas.get(shard).is_none();
        let is_unresponsive = (failure.kind == ErrorKind::Timeout || cx.health.is_lost(from)) && is_elsewhere;
        let next = if is_unresponsive { next_node_after(from, shard, cx.map) } else { None };
        self.leaders.remove(&shard);
        self.leaders.extend(next.map(|next| (shard, next)));

        // The shard map may be stale: the shard may have been split, or moved to other nodes.
        if failure.kind == ErrorKind::StaleEpoch || is_elsewhere {
            point!(StepMetASplit if failure.kind == ErrorKind::StaleEpoch);
            shards.map_sync.fetch_soon();
        }

        let leader = failure.leader.filter(|leader| cx.map.node(*leader).is_some());
        // Retry a step that releases locks even under overload, because leftover locks would add to the load.
        let releases_locks = matches!(pending.step, Step::Resolve(_) | Step::Finish(_) | Step::Forget(_));
        let is_retryable_overload = failure.kind == ErrorKind::Overloaded && releases_locks;
        let kind = if is_retryable_overload { ErrorKind::NoQuorum } else { failure.kind };
        let error = Error::unknown(kind, "a step has failed").with(|detail| detail.leader = leader);

        debug_assert!(pending.relay.is_some(), "a step that was sent has a relay");
        let retry = pending.relay.as_mut().map_or(Retry::No, |relay| relay.failed(from, &error, cx.steady));
        if next.is_some() {
            pending.relay = pending.relay.take().map(|relay| relay.with_leader_hint(leader.or(next)));
        }
        retry
    }

    fn retry(
        &mut self,
        number: u64,
        mut pending: PendingStep,
        retry: Retry,
        failure: ErrorKind,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) -> Option<EndedStep> {
        match retry {
            Retry::Immediately => self.send_parts(Some(number), pending, shards, cx),
            Retry::AfterBackoff(micros) => {
                pending.sent_to = None;
                pending.due = cx.steady.plus_micros(micros);
                self.keep(number, pending);
            }
            Retry::No => return Some(pending.end(Err(failure))),
        }
        None
    }

    /// Returns the numbers of the two-phase commit steps whose response timeout or retry backoff has elapsed. A step
    /// that was sent to a peer now considered down is due immediately.
    pub(super) fn due(&self, steady: Time, health: &PeerHealth) -> Vec<u64> {
        let is_due = |pending: &PendingStep| {
            pending.due <= steady || pending.sent_to.is_some_and(|(node, _)| health.is_lost(node))
        };
        self.pending.iter().filter(|(_, pending)| is_due(pending)).map(|(number, _)| *number).collect()
    }

    /// Handles a two-phase commit step whose response timeout or retry backoff [has elapsed](Self::due). Returns the
    /// step if it is abandoned rather than retried.
    pub(super) fn time_out(
        &mut self,
        number: u64,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) -> Option<EndedStep> {
        if let Some((node, _)) = self.pending.get(&number)?.sent_to {
            debug_assert_ne!(node, cx.node, "a step for a replica here waits for its reply, however long");
            // Reporting a timeout would double the next one, but losing a peer says nothing about how long a step
            // takes.
            let kind = if cx.health.is_lost(node) { ErrorKind::NoQuorum } else { ErrorKind::Timeout };
            return self.handle_response(node, number, Err(StepFailure { kind, leader: None }), shards, cx);
        }
        let paused = self.pending.remove(&number)?;
        if paused.deadline <= cx.steady {
            return Some(paused.end(Err(ErrorKind::Timeout)));
        }
        self.send_parts(Some(number), paused, shards, cx);
        None
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Checks whether the transaction with the given number has a step in flight.
    pub(super) fn has_step_in_flight_for(&self, transaction: u64) -> bool {
        self.pending
            .values()
            .any(|pending| matches!(pending.purpose, StepPurpose::Transaction(of) if of == transaction))
    }

    /// Returns the transaction locks that an in-flight request from this node is already releasing or cleaning up.
    pub(super) fn locks_being_freed(&self) -> BTreeSet<LockId> {
        let mut freed = BTreeSet::new();
        for pending in self.pending.values() {
            match &pending.step {
                Step::Resolve(resolve) => freed.extend(&resolve.locks),
                Step::Finish(locks) => freed.extend(locks.iter().map(|(lock, _)| lock)),
                Step::Forget(locks) => freed.extend(locks.iter().map(|(_, lock)| lock)),
                Step::Prepare(_) | Step::AwaitTurn(_) | Step::Decide(_) => {}
            }
        }
        freed
    }
}

/// Returns the node that follows `unresponsive` in the shard's replica list, wrapping around at the end.
///
/// The retry goes to that node, and so does the next two-phase commit step for the shard. Always starting at the front
/// of the list would not work: a `Prepare` step times out after two unresponsive nodes, so it might never reach the
/// third.
fn next_node_after(unresponsive: NodeId, shard: ShardId, map: &CheckedMap) -> Option<NodeId> {
    let replicas = &map.row(shard)?.replicas;
    let at = replicas.iter().position(|place| place.node == unresponsive)?;
    Some(replicas[(at + 1) % replicas.len()].node)
}
