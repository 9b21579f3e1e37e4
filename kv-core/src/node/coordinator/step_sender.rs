//! The step sender: a step on its way to the leader of its shard.
//!
//! An errand is sent again until it has an answer, or until its [`Relay`] gives up. Before each sending the map divides it, so
//! it follows a split. An errand that is given up does no harm: recovery ends what it has left.

use super::Asker;
use crate::{
    model::{
        command::two_phase::{Decision, LockId, Step, StepAnswer, StepFailure},
        error::{Error, ErrorKind},
        types::{NodeId, Position, ShardId, Time},
    },
    node::Node,
    routing::router::{Further, OperationKind, Relay},
    storage::disk::StateStore,
    turn::{
        io::{Operation, Output},
        message::PeerMessage,
    },
};

/// A `Prepare` is given up after so many microseconds, because the transaction holds other locks meanwhile.
const PREPARE_MICROS: u64 = 2_000_000;
/// All other steps are given up after so many microseconds.
const STEP_MICROS: u64 = 10_000_000;

/// A step under way. Its times are those of the node's steady clock.
pub(super) struct SentStep {
    pub(super) step: Step,
    purpose: Purpose,
    deadline: Time,
    /// Made at the first sending.
    relay: Option<Relay>,
    /// The node and the shard whose answer it waits for; `None` in a pause.
    asked: Option<(NodeId, ShardId)>,
    /// The end of that wait or pause.
    due: Time,
    /// The node that it waits for was asked to pass it on.
    is_on_detour: bool,
}

/// The reason for an errand.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// The run with this number waits for it.
    Run(u64),
    /// It frees locks of this primary shard.
    Free(Position),
    /// It strikes locks off lists.
    Strike,
}

impl<S: StateStore> Node<S> {
    /// Sends a step, in as many parts as it has shards.
    pub(super) fn send_step(&mut self, step: Step, purpose: Purpose, now: Time, outputs: &mut Vec<Output>) {
        let micros = if matches!(step, Step::Prepare(_)) { PREPARE_MICROS } else { STEP_MICROS };
        let deadline = self.steady.plus_micros(micros);
        let errand = SentStep { step, purpose, deadline, relay: None, asked: None, due: deadline, is_on_detour: false };
        self.send_errand(None, errand, now, outputs);
    }

    /// An errand that stays whole keeps its number, so that a late answer to an earlier sending counts.
    fn send_errand(&mut self, number: Option<u64>, errand: SentStep, now: Time, outputs: &mut Vec<Output>) {
        let SentStep { step, purpose, deadline, relay, .. } = errand;
        let parts = step.divide(|position| self.keeper.checked().row_at(position).map(|row| row.shard));
        let (number, relay) = if parts.len() == 1 { (number, relay) } else { (None, None) };
        for (shard, step) in parts {
            let number = number.unwrap_or_else(|| self.unique.next_number());
            let mut errand = SentStep {
                step,
                purpose,
                deadline,
                relay: relay.clone(),
                asked: None,
                due: self.steady,
                is_on_detour: false,
            };
            let asked = shard.and_then(|shard| self.aim(&mut errand, shard));
            let step = Box::new(errand.step.clone());
            self.transactions.errands.insert(number, errand);
            match asked {
                Some((node, shard)) if node == self.id => {
                    let micros = deadline.micros_since(self.steady);
                    self.ask_replica(Asker::SentStep(number), (shard, Operation::Step(step)), micros, now, outputs);
                }
                Some((to, shard)) => {
                    outputs.push(Output::Send { to, message: PeerMessage::Step { shard, number, step } })
                }
                None => self.keeper.ask_soon(),
            }
        }
    }

    /// Chooses the node that an errand goes to.
    fn aim(&self, errand: &mut SentStep, shard: ShardId) -> Option<(NodeId, ShardId)> {
        let row = self.keeper.checked().row(shard)?;
        let relay = errand.relay.get_or_insert_with(|| {
            let leader = match self.replicas.get(shard) {
                Some(replica) => replica.leader(),
                None => self.transactions.leaders.get(&shard).copied(),
            };
            Relay::new(self.id, errand.deadline, OperationKind::SessionWrite, false).toward(leader)
        });
        let (node, micros) = relay.next(row, self.steady);
        // A replica of this node always answers.
        errand.due = if node == self.id { Time(u64::MAX) } else { self.steady.plus_micros(micros) };
        errand.asked = Some((node, shard));
        errand.asked
    }

    /// The result of a step comes, from a peer or from a replica here.
    pub(in crate::node) fn step_answered(
        &mut self,
        from: NodeId,
        number: u64,
        result: Result<StepAnswer, StepFailure>,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let Some(mut errand) = self.transactions.errands.remove(&number) else {
            return self.transactions.detours.answered(number, result, outputs);
        };
        let asked = errand.asked.filter(|(node, _)| *node == from);
        let (failure, shard) = match (result, asked) {
            (Ok(answer), _) => {
                if let Some((node, shard)) = asked.filter(|(_, shard)| self.replicas.get(*shard).is_none()) {
                    self.transactions.leaders.insert(shard, node);
                }
                return self.errand_ended(errand, Ok(answer), now, outputs);
            }
            (Err(failure), Some((_, shard))) => (failure, shard),
            (Err(_), None) => return drop(self.transactions.errands.insert(number, errand)),
        };
        if let Some(shard) = self.detour(from, shard, failure.leader).filter(|_| !errand.is_on_detour) {
            let step = Box::new(errand.step.clone());
            outputs.push(Output::Send { to: from, message: PeerMessage::Step { shard, number, step } });
            errand.is_on_detour = true;
            return drop(self.transactions.errands.insert(number, errand));
        }
        self.transactions.leaders.remove(&shard);
        let is_silent = failure.kind == ErrorKind::Timeout && self.replicas.get(shard).is_none();
        let next = if is_silent { self.node_behind(shard, from) } else { None };
        self.transactions.leaders.extend(next.map(|next| (shard, next)));
        if failure.kind == ErrorKind::StaleEpoch || self.replicas.get(shard).is_none() {
            point!(StepMetASplit if failure.kind == ErrorKind::StaleEpoch);
            self.keeper.ask_soon();
        }
        let leader = failure.leader.filter(|leader| self.keeper.checked().node(*leader).is_some());
        // A step that frees locks is sent again under overload.
        let is_patient = failure.kind == ErrorKind::Overloaded && errand.step.transaction().is_none();
        let kind = if is_patient { ErrorKind::NoQuorum } else { failure.kind };
        let error = Error::unknown(kind, "a step has failed").with(|detail| detail.leader = leader);
        let gives_up = mutant!("GC1" | "GC5") && matches!(errand.step, Step::Decide(_));
        let relay = errand.relay.as_mut().filter(|_| !gives_up);
        let further = relay.map_or(Further::No, |relay| relay.failed(from, &error, self.steady));
        if next.is_some() {
            errand.relay = errand.relay.map(|relay| relay.toward(leader.or(next)));
        }
        match further {
            Further::AtOnce => self.send_errand(Some(number), errand, now, outputs),
            Further::AfterPause(micros) => {
                (errand.asked, errand.due) = (None, self.steady.plus_micros(micros));
                self.transactions.errands.insert(number, errand);
            }
            Further::No => self.errand_ended(errand, Err(failure.kind), now, outputs),
        }
    }

    /// The node behind a silent one in a shard's row. The next attempt goes there, and so does the next errand. A `Prepare` has
    /// time for only two silent nodes, and would not get past them if it began anew.
    fn node_behind(&self, shard: ShardId, silent: NodeId) -> Option<NodeId> {
        let replicas = &self.keeper.checked().row(shard)?.replicas;
        let at = replicas.iter().position(|place| place.node == silent)?;
        Some(replicas[(at + 1) % replicas.len()].node)
    }

    /// Sends the errands again whose wait or pause is over.
    pub(super) fn tick_errands(&mut self, now: Time, outputs: &mut Vec<Output>) {
        let due = self.transactions.errands.iter().filter(|(_, errand)| errand.due <= self.steady);
        for (number, asked) in due.map(|(number, errand)| (*number, errand.asked)).collect::<Vec<_>>() {
            if let Some((node, _)) = asked {
                let silence = StepFailure { kind: ErrorKind::Timeout, leader: None };
                self.step_answered(node, number, Err(silence), now, outputs);
            } else if let Some(errand) = self.transactions.errands.remove(&number) {
                if errand.deadline > self.steady {
                    self.send_errand(Some(number), errand, now, outputs);
                } else {
                    self.errand_ended(errand, Err(ErrorKind::Timeout), now, outputs);
                }
            }
        }
    }

    fn errand_ended(
        &mut self,
        SentStep { step, purpose, .. }: SentStep,
        result: Result<StepAnswer, ErrorKind>,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        match (purpose, step, result) {
            (Purpose::Run(run), Step::Prepare(prepare), result) => self.prepared(run, &prepare, result, now, outputs),
            (Purpose::Run(run), step, result) => {
                self.ruled(run, &step, result, now, outputs);
                self.begin_readers(now, outputs);
            }
            (Purpose::Free(primary), Step::Resolve(resolve), Ok(StepAnswer::Decided(decision, listed))) => {
                point!(LockRecoveredAsCommitted if !listed.is_empty());
                if !(mutant!("GC8") && decision == Decision::Forgotten) {
                    self.finish(primary, resolve.locks, (&decision, &listed), now, outputs);
                }
            }
            (Purpose::Free(primary), Step::Finish(locks), Ok(StepAnswer::Done)) => {
                let committed = locks.into_iter().filter(|(_, commits)| *commits);
                self.transactions.finished.extend(committed.map(|(lock, _)| (primary, lock)));
            }
            _ => {}
        }
    }

    /// Frees locks by the primary shard's word. Only its list commits one: a late `Prepare` may have locked a key again after the
    /// transaction was finished, and the list outlives the outcome.
    pub(super) fn finish(
        &mut self,
        primary: Position,
        locks: Vec<LockId>,
        (decision, listed): (&Decision, &[LockId]),
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        let commits = |lock: &LockId| match decision {
            Decision::Forgotten if mutant!("GC3") => false,
            Decision::Committed { .. } if mutant!("GC4") => true,
            _ => listed.contains(lock),
        };
        let locks = locks.into_iter().map(|lock| (lock, commits(&lock))).collect();
        self.send_step(Step::Finish(locks), Purpose::Free(primary), now, outputs);
    }
}
