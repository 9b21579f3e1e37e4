//! Gives each input to the part of the node that it concerns.
//!
//! A peer that has greeted rightly may still lie. The node refuses messages that no honest peer sends, and counts them
//! by their reason: a message about a shard that its sender does not hold, a map that differs from the founding in more
//! than addresses, an answer to a question that another node was asked. `consensus::validate` judges the messages of
//! raft.
//!
//! Invariant: everything that a peer can ask for has a bound. The node reads one piece of a file at a time for each
//! stream, and stages one offer at a time for each replica. Other bounds are
//! [`BATCH_COMMANDS_MAX`](crate::model::command::BATCH_COMMANDS_MAX), [`REPLICAS_MAX`](crate::model::configuration::REPLICAS_MAX) and
//! [`LEADERSHIPS_MAX`](crate::turn::message::LEADERSHIPS_MAX).

use super::{Node, rounds::NOT_HERE};
use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    model::{
        error::{Error, ErrorKind},
        level::Level,
        shard_map::Standing,
        types::{Epoch, NodeId, ShardId, Time},
    },
    replica::{Replica, consensus::NO_MEMBER},
    storage::disk::StateStore,
    turn::{
        Context,
        io::{Input, LogReport, Notice, Operation, Output, Request},
        is_disk_full, is_disk_spent,
        message::PeerMessage,
    },
};

/// An empty block is written so many ticks after the last one, while the log is past its bound.
const LOG_FULL_TICKS: u64 = 20;
/// A slice of the scrub is read so often: at most 1 MiB, or some hundred records.
const SCRUB_TICKS: u64 = 20;

impl<S: StateStore> Node<S> {
    pub(super) fn take(&mut self, now: Time, input: Input, outputs: &mut Vec<Output>) {
        match input {
            Input::Tick => self.tick(now, outputs),
            Input::Peer { from, message } => self.peer(from, message, now, outputs),
            Input::Undelivered { to, shard } => self.undelivered(to, shard, now, outputs),
            Input::Contact { peer, level } => {
                self.members.contact(peer, level, self.settings.level);
                if level >= Some(Level::MEMBERS) {
                    self.users.tell(peer, outputs);
                }
            }
            Input::Request(request) => self.request(request, now, outputs),
            Input::Synced(report) => self.synced(&report, now, outputs),
            Input::Checkpoint(event) => self.checkpoint_event(*event, now, outputs),
            Input::DiskFree { bytes } => {
                let full = is_disk_full(bytes, self.tables_bytes, &self.settings);
                match (self.disk_full, full) {
                    (false, true) => outputs.push(Output::Notice(Notice::DiskLow { free_bytes: bytes })),
                    (true, false) => outputs.push(Output::Notice(Notice::DiskEnough { free_bytes: bytes })),
                    _ => {}
                }
                self.disk_free_bytes = bytes;
                self.disk_full = full;
                self.disk_spent = is_disk_spent(bytes, &self.settings);
            }
            Input::Describe(own) => self.keeper.describe(own),
            Input::StandAside(stands_aside) => self.stands_aside = stands_aside,
            Input::HandOver => {
                self.stopping = true;
                self.replicas.slots().for_each(|slot| slot.awake().prepare_to_stop());
            }
        }
    }

    fn tick(&mut self, now: Time, outputs: &mut Vec<Output>) {
        let stalled = self.batcher.tick() >= self.settings.election_ticks;
        match (self.log_stalled, stalled) {
            (false, true) => outputs.push(Output::Notice(Notice::LogStalled)),
            (true, false) => outputs.push(Output::Notice(Notice::LogAnswers)),
            _ => {}
        }
        self.log_stalled = stalled;
        self.sessions_bytes = self.tick_replicas(now, outputs);
        self.tick_streams(now, outputs);
        self.tick_map(outputs);
        self.tick_members(now, outputs);
        self.tick_planning(outputs);
        self.tick_splits(outputs);
        self.tick_repair(outputs);
        self.tick_users(outputs);
        self.tick_transactions(now, outputs);
        self.tick_full_log();
        self.tick_scrub(outputs);
    }

    /// Has a slice of the next replica's files and tree read again, so slowly that callers don't notice.
    fn tick_scrub(&mut self, outputs: &mut Vec<Output>) {
        let (last, ticks) = &mut self.scrubbed;
        *ticks += 1;
        if *ticks < SCRUB_TICKS {
            return;
        }
        *ticks = 0;
        let mut live = self.replicas.values().filter(|replica| replica.state().is_some());
        let next = live.clone().find(|replica| replica.shard() > *last).or_else(|| live.next());
        if let Some(replica) = next {
            *last = replica.shard();
            let (shard, replica) = (replica.shard(), replica.id());
            outputs.push(Output::Checkpoint(Box::new(CheckpointJob::Scrub { shard, replica })));
        }
    }

    /// A log past its bound must be written to in order to shrink: a segment goes when a later block has said so, and
    /// which shards pin the oldest is reported with a block. While writes are refused there may be nothing else to
    /// write.
    fn tick_full_log(&mut self) {
        self.log_full_ticks += u64::from(self.log_full);
        if self.log_full_ticks >= LOG_FULL_TICKS && self.batcher.is_idle() {
            point!(LogWrittenToShrink);
            self.log_full_ticks = 0;
            self.batcher.push(Vec::new());
        }
    }

    fn peer(&mut self, from: NodeId, message: PeerMessage, now: Time, outputs: &mut Vec<Output>) {
        match message {
            PeerMessage::MapAsk { have } => return self.map_asked(from, have, outputs),
            PeerMessage::MapTell(map) => return self.map_told(from, &map, outputs),
            PeerMessage::MapChanges(changes) => return self.changes_told(from, &changes, outputs),
            PeerMessage::DescribeNode(description) => return self.described(from, &description, outputs),
            PeerMessage::ClusterTell(command) => return self.cluster_told(from, *command, outputs),
            PeerMessage::DiskUsage(usage) => return self.usage_told(from, &usage),
            PeerMessage::UsersVersion(version) => return self.compare_users(from, version, outputs),
            PeerMessage::UsersTell { users, is_current } => return self.take_users(users, is_current, outputs),
            PeerMessage::Step { shard, number, step } => {
                return self.step_asked((from, number), shard, step, now, outputs);
            }
            PeerMessage::StepAnswer { number, result } => {
                return self.step_answered(from, number, *result, now, outputs);
            }
            PeerMessage::Unheard { nodes } => return self.unheard_told(from, nodes),
            PeerMessage::CreateReplica { shard, replica, configuration } => {
                return self.replica_ordered(from, shard, replica, configuration, outputs);
            }
            PeerMessage::LeadershipAsk { round, leaderships } => {
                return self.leadership_asked(from, round, &leaderships, outputs);
            }
            PeerMessage::LeadershipAnswer { round, shards, promise_micros } => {
                return self.leadership_answered(from, round, &shards, promise_micros, outputs);
            }
            _ => {}
        }
        if let PeerMessage::Raft { shard, message } = &message
            && self.hear_heartbeat(from, *shard, message)
        {
            return;
        }
        #[cfg(kv_mutants)]
        self.create_for_a_vote(from, &message, now, outputs);
        let about = message.shard();
        let Some((shard, replica)) = about.and_then(|shard| Some((shard, self.replicas.get(shard)?))) else {
            // A replica that is planned here is created by an order, and not because a message for it came.
            let planned = about.into_iter().flat_map(|shard| self.keeper.checked().replicas_of(shard));
            if planned.into_iter().any(|place| place.node == self.id) {
                return;
            }
            // A node that is being filled may hear of a new replica before its map has the plan.
            if self.keeper.map().members.standing(self.id) == Standing::Filling {
                return self.keeper.ask_soon();
            }
            return Self::refuse(from, about, NOT_HERE, outputs);
        };
        // A node that does not hold a shard may neither ask nor tell anything about it.
        if !replica.may_be_on(from, self.keeper.checked()) {
            // It may have joined the group since this node last heard of it.
            self.keeper.ask_too(from);
            return Self::refuse(from, about, NO_MEMBER, outputs);
        }
        match message {
            PeerMessage::StateAsk { at_least, at_most, .. } => {
                self.state_asked(from, shard, (at_least, at_most), now, outputs);
            }
            PeerMessage::SnapshotWant { stream, file, offset, .. } => {
                return self.piece_wanted(from, stream, file, offset, outputs);
            }
            PeerMessage::SnapshotEnd { stream, complete, .. } => {
                return self.stream_ended(from, stream, complete, now, outputs);
            }
            _ => {}
        }
        if matches!(&message, PeerMessage::Raft { message, .. } if message.snapshot.is_some()) {
            return Self::refuse(
                from,
                about,
                "a snapshot comes as an offer, so that its files are here first",
                outputs,
            );
        }
        if let PeerMessage::Raft { message, .. } = &message {
            return self.step(from, shard, message, now, outputs);
        }
        self.on(shard, now, outputs, |replica, cx| replica.peer_message(from, message, cx));
    }

    fn undelivered(&mut self, to: NodeId, shard: Option<ShardId>, now: Time, outputs: &mut Vec<Output>) {
        let shards: Vec<ShardId> = match shard {
            Some(shard) => vec![shard],
            None => self.replicas.shards().to_vec(),
        };
        for shard in shards {
            self.on(shard, now, outputs, |replica, _| {
                if let Some(peer) = replica.replica_on(to) {
                    replica.undelivered(peer);
                }
            });
        }
    }

    pub(super) fn request(&mut self, request: Request, now: Time, outputs: &mut Vec<Output>) {
        let (id, shard, epoch, durability) = (request.id, request.shard, request.epoch, self.durability);
        if let Operation::ChangeCluster(command) = &request.operation
            && let Err(error) = self.check_cluster_change(command).and_then(|()| self.check_ledger(command))
        {
            return outputs.push(Output::Reply { request: id, result: Err(error) });
        }
        if self.keeper.map().members.level < Level::NEWEST
            && let Err(error) = self.check_older_peers(&request.operation)
        {
            return outputs.push(Output::Reply { request: id, result: Err(error) });
        }
        if self.replicas.get(shard).is_some() {
            if let Operation::Transact(transaction) = &request.operation
                && transaction.is_spread()
            {
                return self.coordinate((id, request.deadline), shard, (**transaction).clone(), now, outputs);
            }
            let taken = self.on(shard, now, outputs, |replica, cx| replica.request(request, durability, cx));
            if taken.is_none() {
                let error = Error::unknown(ErrorKind::Internal, "the replica failed on the request");
                outputs.push(Output::Reply { request: id, result: Err(error) });
            }
            return;
        }
        let row = self.keeper.checked().row(shard).cloned();
        let error = match row {
            Some(row) => {
                let leader = row.preferred_leader();
                Error::not_applied(ErrorKind::NotLeader, format!("shard {shard} does not stand on this node"))
                    .with(|detail| (detail.row, detail.leader) = (Some(row), leader))
            }
            // The shard may have been split off since this node got its map. Only shards of the founding have epoch 1.
            None if epoch.map_or(self.keeper.map().members.level >= Level::MEMBERS, |epoch| epoch > Epoch(1)) => {
                self.keeper.ask_soon();
                Error::not_applied(ErrorKind::NoQuorum, format!("this node does not know shard {shard} yet"))
                    .with(|detail| detail.retry_after_ms = Some(50))
            }
            None => Error::invalid(format!("there is no shard {shard}")),
        };
        outputs.push(Output::Reply { request: id, result: Err(error) });
    }

    /// Refuses an operation that needs a level for good, while peers are known to run an older build.
    fn check_older_peers(&self, operation: &Operation) -> Result<(), Error> {
        let needed = operation.level();
        if needed <= self.keeper.map().members.level {
            return Ok(());
        }
        let is_older = |node: &NodeId| self.members.level_of(*node).is_some_and(|level| level < needed);
        let older = self.keeper.map().nodes.iter().map(|node| node.node).filter(is_older);
        match older.map(|node| node.to_string()).collect::<Vec<_>>().join(", ") {
            names if names.is_empty() => Ok(()),
            names => Err(Error::invalid(format!(
                "nodes {names} run an older version that can't do this; upgrade them first"
            ))),
        }
    }

    fn synced(&mut self, report: &LogReport, now: Time, outputs: &mut Vec<Output>) {
        self.batcher.synced(report.number);
        self.log_full = report.bytes > self.settings.log_bytes_max;
        self.log_full_ticks = 0;
        let number = report.number;
        let waiting = self.replicas.values().filter(|replica| replica.waits_for_log());
        let shards: Vec<ShardId> = waiting.map(Replica::shard).collect();
        for shard in shards {
            let snapshots = self.on(shard, now, outputs, |replica, cx| replica.synced(number, cx));
            for message in snapshots.unwrap_or_default() {
                self.begin_stream(shard, message, now, outputs);
            }
        }
        self.delete_removed(number, outputs);
        self.users.synced(number, outputs);
        for shard in &report.pinned_by {
            self.on(*shard, now, outputs, |replica, cx| replica.unpin_log(cx));
        }
    }

    fn checkpoint_event(&mut self, event: CheckpointEvent, now: Time, outputs: &mut Vec<Output>) {
        let replica = match &event {
            CheckpointEvent::Loaded { replica, .. }
            | CheckpointEvent::LoadFailed { replica, .. }
            | CheckpointEvent::LoadPutOff { replica, .. }
            | CheckpointEvent::Durable { replica, .. }
            | CheckpointEvent::Inserted { replica, .. }
            | CheckpointEvent::NoRoom { replica, .. }
            | CheckpointEvent::Confirmed { replica, .. }
            | CheckpointEvent::TreeFailed { replica, .. }
            | CheckpointEvent::Staged { replica, .. }
            | CheckpointEvent::StageFailed { replica, .. }
            | CheckpointEvent::PieceWritten { replica, .. }
            | CheckpointEvent::Verified { replica, .. } => *replica,
            CheckpointEvent::Offered { .. }
            | CheckpointEvent::OfferFailed { .. }
            | CheckpointEvent::PieceRead { .. } => {
                return self.stream_event(event, now, outputs);
            }
            CheckpointEvent::Prepared { .. }
            | CheckpointEvent::SplitCopied { .. }
            | CheckpointEvent::SplitCopyFailed { .. }
            | CheckpointEvent::Leftovers { .. } => {
                #[cfg(kv_mutants)]
                self.forget_early_replica(&event);
                return self.split_child_event(event, now, outputs);
            }
            CheckpointEvent::Destroyed { replica } => return self.create_cleared(*replica, now, outputs),
            // The shell stops the process; nothing may be done on the strength of this disk any more.
            CheckpointEvent::DiskFailed { .. } => return,
        };
        // By the replica, not by the shard: another replica of the shard may have come here in place of this one.
        let shard = self.replicas.values().find(|own| own.id() == replica).map(Replica::shard);
        if let Some(shard) = shard {
            let is_confirmed = matches!(event, CheckpointEvent::Confirmed { .. });
            self.on(shard, now, outputs, |replica, cx| replica.checkpoint_event(event, cx));
            if is_confirmed {
                self.follow_checkpoint(shard, outputs);
            }
        }
    }

    /// Runs `work` on a shard's replica and marks it as touched.
    #[inline]
    pub(super) fn on<R>(
        &mut self,
        shard: ShardId,
        now: Time,
        outputs: &mut Vec<Output>,
        work: impl FnOnce(&mut Replica, &mut Context<'_, S>) -> R,
    ) -> Option<R> {
        self.dirty(shard);
        self.with_replica(shard, now, outputs, work)
    }
}
