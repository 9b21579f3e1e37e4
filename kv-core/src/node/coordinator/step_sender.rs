//! Gets a step to the leader of its shard, here or at a peer.
//!
//! The sender repeats a step until it has an answer, or until its [`Relay`] gives up. Before each sending it divides
//! the step by the map, so that the step follows a split. A step that is given up does no harm: lock recovery ends what
//! it has left.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    own_requests::{OwnRequests, Requester},
    relayed_steps::{RelayedSteps, StepRecipient},
};
use crate::{
    model::{
        command::two_phase::{LockId, Resolution, Step, StepAnswer, StepFailure},
        error::{Error, ErrorKind},
        shard_map::CheckedMap,
        types::{NodeId, Position, ShardId, Time},
    },
    node::{environment::view::NodeView, local_shards::LocalShards, replicas::Replicas},
    routing::router::{OperationKind, Relay, Retry},
    turn::{Context, PeerHealth, io::Operation, message::PeerMessage},
};

/// A `Prepare` is given up after so many microseconds, because the transaction holds other locks meanwhile.
const PREPARE_TIMEOUT_MICROS: u64 = 2_000_000;
/// All other steps are given up after so many microseconds.
const STEP_TIMEOUT_MICROS: u64 = 10_000_000;

/// The steps that this node has under way, and the three ways that they take.
#[derive(Default)]
pub(super) struct StepSender {
    pending: BTreeMap<u64, PendingStep>,
    /// The node to try first for each shard without a replica here: the one that answered last, or the next behind a
    /// silent one.
    leaders: BTreeMap<ShardId, NodeId>,
    pub(super) own_requests: OwnRequests,
    pub(super) relayed_steps: RelayedSteps,
}

/// A step under way. Its times are those of the node's steady clock.
struct PendingStep {
    step: Step,
    purpose: StepPurpose,
    deadline: Time,
    /// Made at the first sending.
    relay: Option<Relay>,
    /// The node and the shard whose answer it waits for; `None` in a pause.
    sent_to: Option<(NodeId, ShardId)>,
    /// The end of that wait or pause.
    due: Time,
    /// The node that it waits for was told to pass it on.
    is_relayed: bool,
}

/// The reason for sending a step.
#[derive(Clone, Copy)]
pub(super) enum StepPurpose {
    /// The transaction with this number waits for it.
    Transaction(u64),
    /// It frees locks of transactions whose primary key is at this position.
    Unlock(Position),
    /// It takes finished locks off lists.
    Forget,
}

/// A step that has its answer, or was given up. One that was given up may be applied all the same.
pub(super) struct EndedStep {
    pub(super) step: Step,
    pub(super) purpose: StepPurpose,
    pub(super) result: Result<StepAnswer, ErrorKind>,
}

impl StepPurpose {
    fn fits(self, step: &Step) -> bool {
        match self {
            Self::Transaction(_) => matches!(step, Step::Prepare(_) | Step::Decide(_) | Step::Resolve(_)),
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
    /// Sends a step, in as many parts as it has shards. Each part ends by itself.
    pub(super) fn send(
        &mut self,
        step: Step,
        purpose: StepPurpose,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        debug_assert!(purpose.fits(&step), "a step is sent only for a purpose that can go on from its answer");
        let micros = if matches!(step, Step::Prepare(_)) { PREPARE_TIMEOUT_MICROS } else { STEP_TIMEOUT_MICROS };
        let deadline = cx.steady.plus_micros(micros);
        self.send_parts(None, PendingStep::new(step, purpose, deadline, None, deadline), shards, cx);
    }

    /// Frees locks, given those of them that the primary shard has `listed`.
    ///
    /// Only the list commits a lock, whatever the decision says. A committed transaction may have a lock that is not
    /// listed: a late `Prepare` has locked the key again after the `Finish`. And a forgotten one may have a lock that
    /// is.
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

    /// A step that stays whole keeps its number, so that a late answer to an earlier sending counts.
    fn send_parts(
        &mut self,
        number: Option<u64>,
        whole: PendingStep,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        let PendingStep { step, purpose, deadline, relay, .. } = whole;
        // The map may have changed since the last sending. If a split has divided the step, each part gets a number and
        // a relay of its own, so that a late answer to the whole is not taken for that of a part.
        let parts = step.divide(|position| cx.map.row_at(position).map(|row| row.shard));
        let (number, relay) = if parts.len() == 1 { (number, relay) } else { (None, None) };
        for (shard, step) in parts {
            let number = number.unwrap_or_else(|| cx.unique.next_number());
            let mut part = PendingStep::new(step, purpose, deadline, relay.clone(), cx.steady);
            let receiver = shard.and_then(|shard| self.choose_receiver(&mut part, shard, shards.replicas, cx));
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

    /// Chooses the node that a step goes to, and how long to wait for it.
    fn choose_receiver(
        &self,
        pending: &mut PendingStep,
        shard: ShardId,
        replicas: &Replicas,
        cx: &Context<'_>,
    ) -> Option<(NodeId, ShardId)> {
        let row = cx.map.row(shard)?;
        let relay = pending.relay.get_or_insert_with(|| {
            let leader = match replicas.get(shard) {
                Some(replica) => replica.leader(),
                None => self.leaders.get(&shard).copied(),
            };
            Relay::new(cx.node, pending.deadline, OperationKind::SessionWrite, false).with_leader_hint(leader)
        });
        let (node, micros) = relay.next(row, cx.steady);
        // A replica of this node always answers.
        pending.due = if node == cx.node { Time(u64::MAX) } else { cx.steady.plus_micros(micros) };
        pending.sent_to = Some((node, shard));
        pending.sent_to
    }

    /// Takes the result of a step. Returns the step if it has ended, and `None` if it goes on.
    pub(super) fn handle_response(
        &mut self,
        from: NodeId,
        number: u64,
        result: Result<StepAnswer, StepFailure>,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) -> Option<EndedStep> {
        // An unknown number belongs to a step that this node has passed on for a peer, or to one that has ended.
        let Some(mut pending) = self.pending.remove(&number) else {
            self.relayed_steps.relay_response(number, result, cx.outputs);
            return None;
        };

        let awaited = pending.sent_to.filter(|(node, _)| *node == from).map(|(_, shard)| shard);
        match (result, awaited) {
            // An answer comes from the shard's log, so it holds whichever sending it belongs to.
            (Ok(answer), _) => {
                if let Some(shard) = awaited.filter(|shard| shards.replicas.get(*shard).is_none()) {
                    self.leaders.insert(shard, from);
                }
                return Some(pending.end(Ok(answer)));
            }
            (Err(failure), Some(shard)) => {
                // If the peer names a leader that this node can't reach, the peer is asked once to pass the step on.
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
            // The failure of an earlier sending says nothing about the present one.
            (Err(_), None) => {}
        }

        self.keep(number, pending);
        None
    }

    /// Learns what a failure says about the shard's leader and the map, and whether to send the step again.
    fn handle_failure(
        &mut self,
        pending: &mut PendingStep,
        from: NodeId,
        shard: ShardId,
        failure: StepFailure,
        shards: &mut LocalShards<'_>,
        cx: &Context<'_>,
    ) -> Retry {
        // A replica here knows its shard's leader. For other shards the sender keeps a guess, and this failure ends it.
        // Behind a silent node the next one in the row becomes the guess.
        let is_elsewhere = shards.replicas.get(shard).is_none();
        let is_silent = (failure.kind == ErrorKind::Timeout || cx.health.is_lost(from)) && is_elsewhere;
        let next = if is_silent { next_node_after(from, shard, cx.map) } else { None };
        self.leaders.remove(&shard);
        self.leaders.extend(next.map(|next| (shard, next)));

        // The map may be outdated: the shard may have been split, or have moved to other nodes.
        if failure.kind == ErrorKind::StaleEpoch || is_elsewhere {
            point!(StepMetASplit if failure.kind == ErrorKind::StaleEpoch);
            shards.map_sync.fetch_soon();
        }

        let leader = failure.leader.filter(|leader| cx.map.node(*leader).is_some());
        // A step that frees locks is sent again under overload: locks that stay would add to the load.
        let is_patient = failure.kind == ErrorKind::Overloaded && pending.step.transaction().is_none();
        let kind = if is_patient { ErrorKind::NoQuorum } else { failure.kind };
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

    /// The numbers of the steps whose wait or pause is over. No step waits for a peer that is lost.
    pub(super) fn due(&self, steady: Time, health: &PeerHealth) -> Vec<u64> {
        let is_due = |pending: &PendingStep| {
            pending.due <= steady || pending.sent_to.is_some_and(|(node, _)| health.is_lost(node))
        };
        self.pending.iter().filter(|(_, pending)| is_due(pending)).map(|(number, _)| *number).collect()
    }

    /// Ends the wait or pause of a step that is [due](Self::due). Returns the step if it is given up.
    pub(super) fn time_out(
        &mut self,
        number: u64,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) -> Option<EndedStep> {
        if let Some((node, _)) = self.pending.get(&number)?.sent_to {
            debug_assert_ne!(node, cx.node, "a step for a replica here waits for its reply, however long");
            // A timeout would double the next wait. A lost peer has shown nothing about how long a step takes.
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

    /// Whether a step is under way for the transaction with this number.
    pub(super) fn has_step_in_flight_for(&self, transaction: u64) -> bool {
        self.pending
            .values()
            .any(|pending| matches!(pending.purpose, StepPurpose::Transaction(of) if of == transaction))
    }

    /// The locks that steps under way resolve, finish or forget.
    pub(super) fn locks_being_freed(&self) -> BTreeSet<LockId> {
        let mut freed = BTreeSet::new();
        for pending in self.pending.values() {
            match &pending.step {
                Step::Resolve(resolve) => freed.extend(&resolve.locks),
                Step::Finish(locks) => freed.extend(locks.iter().map(|(lock, _)| lock)),
                Step::Forget(locks) => freed.extend(locks.iter().map(|(_, lock)| lock)),
                Step::Prepare(_) | Step::Decide(_) => {}
            }
        }
        freed
    }
}

/// The node behind a silent one in a shard's row. The next sending goes there, and so does the next step. A `Prepare`
/// has time for only two silent nodes, and would not get past them if it began anew.
fn next_node_after(silent: NodeId, shard: ShardId, map: &CheckedMap) -> Option<NodeId> {
    let replicas = &map.row(shard)?.replicas;
    let at = replicas.iter().position(|place| place.node == silent)?;
    Some(replicas[(at + 1) % replicas.len()].node)
}
