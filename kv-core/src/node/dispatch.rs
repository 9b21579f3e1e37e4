//! Routes each input to the node component that handles it.
//!
//! A peer that completed the handshake may still send invalid messages. The node rejects messages that no correct peer
//! would send, and counts them by reason. Examples are a message about a shard that the sender has no replica of, an
//! invalid shard map, and a response to a request that was sent to a different node. Raft messages are validated by
//! `consensus::validate`.
//!
//! Invariant: all work that a peer can request is bounded. The node reads one file piece at a time per snapshot stream,
//! and stages one snapshot offer at a time per replica. The other limits are
//! [`BATCH_COMMANDS_MAX`](crate::model::command::BATCH_COMMANDS_MAX),
//! [`REPLICAS_MAX`](crate::model::configuration::REPLICAS_MAX) and
//! [`LEADERSHIPS_MAX`](crate::turn::message::LEADERSHIPS_MAX).

use super::{
    Node,
    environment::{NodeEnvironment, refusal::refuse, view::NodeView},
    members::{levels, map_sync, meta},
    replicas::{maintenance, read_rounds},
    snapshots::Snapshots,
};
use crate::{
    checkpoint::job::CheckpointEvent,
    model::{
        backup::{BackupRequest, BackupStep, CutId},
        error::Error,
        level::Level,
        shard_map::Standing,
        types::{META_SHARD, NodeId, ShardId},
    },
    replica::Replica,
    turn::{
        io::{Fetch, Input, LogReport, MessageRefusal, Operation, Output, Request, SnapshotRequest},
        message::{PeerMessage, RaftMessageKind},
    },
};

/// The interval in ticks between the node's membership housekeeping runs. Each run raises feature levels, trims client
/// sessions and reports to the meta shard.
const MEMBERS_TICKS: u64 = 10;

impl Node {
    pub(super) fn dispatch(&mut self, input: Input, outputs: &mut Vec<Output>) {
        let pressure = &mut self.environment.pressure;
        match input {
            Input::Tick => self.tick(outputs),
            Input::Peer { from, message } => self.peer_message(from, message, outputs),
            Input::Request(request) => match self.pacer.delay_class(&request, &self.replicas, &self.environment) {
                None => self.request(request, outputs),
                Some(class) => self.pacer.delay(request, class, &self.environment),
            },
            Input::Synced(report) => self.synced(&report, outputs),
            Input::Checkpoint(event) => {
                self.pacer.record_checkpoint();
                self.checkpoint_event(*event, outputs);
            }
            Input::Fetched(fetch) => self.fetched(&fetch, outputs),
            Input::Undelivered { to, shard } => {
                self.replicas.undelivered(to, shard, &mut self.environment.context(outputs))
            }
            Input::Contact { peer, level } => self.handle_connection_change(peer, level, outputs),
            Input::DiskFree { bytes } => self.handle_free_space(bytes, outputs),
            Input::ReserveCompactionHeadroom => pressure.disk.enable_headroom(),
            Input::RestoreHeadroom { saved, compaction_bytes } => pressure.disk.resume(saved, compaction_bytes),
            Input::MemoryBudget { bytes } => self.maintenance.set_memory_budget(bytes),
            Input::CpuUsage { thousandths } => self.pings.record_cpu_usage(thousandths),
            Input::Describe(own) => self.map_sync.describe(own),
            Input::DeclineLeadership(stands_aside) => pressure.set_declines_leadership(stands_aside),
            Input::VacateLog(shards) => {
                let cx = &mut self.environment.context(outputs);
                for shard in shards {
                    self.replicas.work_on(shard, cx, |replica, cx| {
                        replica.request_checkpoint();
                        replica.force_truncate_log(cx);
                    });
                }
            }
            Input::Claim(by) => {
                let is_paused = self.setting_sync.is_repair_paused();
                self.claims.handle_claim(&by, is_paused, &self.peers, &mut self.replicas, self.environment.view());
            }
            Input::PrepareToStop => {
                pressure.stop();
                self.replicas.wake_all(Replica::prepare_to_stop);
            }
        }
    }

    /// Handles a report of the free disk space. If space is low, releases the files that open snapshots retain. This
    /// happens before the node would have to reject writes or run out of space for compactions.
    fn handle_free_space(&mut self, bytes: u64, outputs: &mut Vec<Output>) {
        let missing_bytes =
            self.environment.pressure.disk_bytes_wanted(&self.environment.settings).saturating_sub(bytes);
        let freed = self.if_snapshots_are_active(outputs, |snapshots, scope| snapshots.free_disk(missing_bytes, scope));

        // The checkpoint thread will close the unpinned files shortly. Until then the node needs space that is actually
        // free, so count no more expected space than is already available.
        let NodeEnvironment { pressure, settings, .. } = &mut self.environment;
        let expected = bytes.saturating_add(freed.unwrap_or(0).min(bytes));
        outputs.extend(pressure.record_disk_free(expected, settings).map(Output::Notice));
    }

    fn tick(&mut self, outputs: &mut Vec<Output>) {
        // Detect a stalled WAL before ticking the replicas, so that leaders can start a leadership transfer in the same
        // tick.
        let NodeEnvironment { pressure, outbox, settings, .. } = &mut self.environment;
        outputs.extend(pressure.record_sync_wait(outbox.batcher.tick(), settings).map(Output::Notice));
        self.replicas.tick(&mut self.environment.context(outputs));
        self.pacer.tick();

        self.watch_peers(outputs);
        self.snapshot_sender.tick(&mut self.replicas, &mut self.environment.context(outputs));
        self.backup_files.tick(&mut self.replicas, &mut self.environment.context(outputs));

        self.map_sync.tick(&mut self.replicas, self.environment.view(), outputs);
        self.setting_sync.follow_meta(&self.replicas, &mut self.environment.settings);
        self.peers.tick();
        self.claims.tick(self.environment.settings.tick_micros, &self.peers);
        if self.environment.clock.tick().is_multiple_of(MEMBERS_TICKS) {
            self.tick_members(outputs);
        }

        let usable_free_bytes = self.environment.usable_free_bytes();
        self.planning.tick(
            usable_free_bytes,
            &self.setting_sync,
            &self.peers,
            &mut self.replicas,
            self.environment.view(),
            outputs,
        );
        let (splits, mut scope) = self.lend_to_splits(outputs);
        splits.tick(&mut scope);
        self.failure_detector.tick(
            self.setting_sync.dead_minutes(),
            &self.peers,
            &mut self.replicas,
            self.environment.view(),
            outputs,
        );
        self.user_sync.tick(&mut self.replicas, self.environment.view(), outputs);

        let (coordinator, mut shards, mut cx) = self.lend_to_coordinator(outputs);
        coordinator.tick(&mut shards, &mut cx);
        self.if_snapshots_are_active(outputs, Snapshots::tick);

        self.environment.pressure.tick_full_log(&mut self.environment.outbox.batcher);
        self.maintenance.scrub(&self.replicas, &self.environment.pressure.disk, outputs);
    }

    fn tick_members(&mut self, outputs: &mut Vec<Output>) {
        let replicas = &mut self.replicas;
        let cx = &mut self.environment.context(outputs);
        let view = NodeView::of(cx);
        self.levels.raise_cluster(&self.peers, replicas, cx);
        levels::raise_shards(view.level(), replicas);
        maintenance::trim_sessions(self.maintenance.sessions_memory_max(view.settings), replicas, view);
        if self.setting_sync.is_current(replicas, cx) {
            maintenance::trim_deletions(replicas, cx);
        }
        self.lifecycle.report(replicas, view, cx.outputs);
        self.lifecycle.remove_replicas(replicas, cx);
    }

    fn peer_message(&mut self, from: NodeId, message: PeerMessage, outputs: &mut Vec<Output>) {
        let Self { environment, replicas, .. } = self;
        // Any message shows that the peer is alive, regardless of its content.
        environment.health.record_contact(from);
        match message {
            PeerMessage::LeadershipAsk { round, leaderships } => {
                read_rounds::handle_request(from, round, &leaderships, replicas, &mut environment.context(outputs));
            }
            PeerMessage::LeadershipAnswer { round, shards, promise_micros } => {
                read_rounds::handle_response(
                    from,
                    round,
                    &shards,
                    promise_micros,
                    replicas,
                    &mut environment.context(outputs),
                );
            }

            PeerMessage::Step { shard, number, step } => {
                let (coordinator, mut shards, mut cx) = self.lend_to_coordinator(outputs);
                coordinator.handle_step_request(from, number, shard, step, &mut shards, &mut cx);
            }
            PeerMessage::StepAnswer { number, result } => {
                let (coordinator, mut shards, mut cx) = self.lend_to_coordinator(outputs);
                coordinator.handle_step_response(from, number, *result, &mut shards, &mut cx);
            }
            PeerMessage::Cut(message) => {
                let (snapshots, mut scope) = self.lend_to_snapshots(outputs);
                snapshots.message(from, *message, &mut scope);
            }

            PeerMessage::Ping(ping) => {
                environment.health.space.record_grant(from, ping.timer_bytes);
                self.pings.handle_ping(from, ping, &mut environment.context(outputs));
            }
            PeerMessage::Pong(pong) => self.pings.handle_pong(from, pong, environment.clock.steady()),

            PeerMessage::MapAsk { have } => map_sync::handle_map_request(from, have, &environment.map, outputs),
            PeerMessage::MapTell(map) => {
                if self.map_sync.handle_map(from, &map, &mut environment.map, outputs) {
                    self.map_changed(outputs);
                }
            }
            PeerMessage::MapChanges(changes) => {
                if self.map_sync.handle_map_changes(from, &changes, &mut environment.map, outputs) {
                    self.map_changed(outputs);
                }
            }
            PeerMessage::DescribeNode(description) => {
                map_sync::handle_description(from, &description, replicas, &environment.map, outputs);
            }

            PeerMessage::ClusterTell(fact) => meta::handle_report(from, *fact, replicas, environment.view(), outputs),
            PeerMessage::PrepareProgress { shard, index } => {
                let (splits, mut scope) = self.lend_to_splits(outputs);
                splits.handle_copy_report(from, shard, index, &mut scope);
            }
            PeerMessage::DiskUsage(usage) => {
                self.planning.handle_usage_report(from, &usage, replicas, &environment.map);
                // Reply with the cluster settings. This is the only way for a node without a meta shard replica to
                // receive them.
                self.setting_sync.send_settings(from, outputs);
            }
            PeerMessage::Settings(received) => {
                self.setting_sync.handle_settings(from, &received, &environment.map, &mut environment.settings)
            }
            PeerMessage::Unheard { nodes } => self.failure_detector.handle_unreachable_report(from, nodes, replicas),
            PeerMessage::UsersVersion(version) => self.user_sync.handle_version(from, version, replicas, outputs),
            PeerMessage::UsersTell { users, is_current } => {
                self.user_sync.adopt(users, is_current, outputs);
            }

            PeerMessage::CreateReplica { shard, replica, configuration } => {
                let cx = &mut environment.context(outputs);
                if !self.lifecycle.creation_requested(from, shard, replica, configuration, replicas, cx) {
                    self.map_sync.fetch_soon();
                }
            }
            _ => self.group_message(from, message, outputs),
        }
    }

    /// Handles a message between two replicas of a Raft group.
    #[inline]
    fn group_message(&mut self, from: NodeId, message: PeerMessage, outputs: &mut Vec<Output>) {
        // A dead leader's last messages may arrive after its connection was closed. They would reinstate it as the
        // leader and interrupt another replica's election.
        if self.environment.health.is_disconnected(from)
            && let PeerMessage::Raft { message, .. } = &message
            && matches!(message.kind, RaftMessageKind::Append | RaftMessageKind::Heartbeat)
        {
            point!(LateMessageOfALostLeader);
            return;
        }

        // Handle an ordinary heartbeat for a quiescent replica without waking the replica.
        if let PeerMessage::Raft { shard, message } = &message
            && self.environment.pressure.allows_quiescence()
            && self.replicas.handle_quiescent_heartbeat(from, *shard, message)
        {
            return;
        }

        let Some(shard) = self.shard_shared_with(from, message.shard(), outputs) else { return };
        let replicas = &mut self.replicas;
        let cx = &mut self.environment.context(outputs);
        match &message {
            // A snapshot may only be passed to raft-rs after its files were received and verified, so it must arrive as
            // a snapshot offer.
            PeerMessage::Raft { message, .. } if message.snapshot.is_some() => {
                let reason = MessageRefusal::SnapshotWithoutOffer;
                return refuse(from, Some(shard), reason, cx.outputs);
            }
            PeerMessage::Raft { message, .. } => return replicas.step(from, shard, message, cx),
            &PeerMessage::SnapshotWant { stream, file, offset, ahead, .. } => {
                return self.snapshot_sender.handle_piece_request(from, stream, file, offset, ahead, cx);
            }
            &PeerMessage::SnapshotEnd { stream, complete, .. } => {
                return self.snapshot_sender.receiver_ended(from, stream, complete, replicas, cx);
            }
            // The replica also receives this message, because a peer that has no state affects its decisions about
            // checkpoints.
            &PeerMessage::StateAsk { at_least, at_most, .. } => {
                self.snapshot_sender.handle_state_request(from, shard, at_least..=at_most, replicas, cx);
            }
            _ => {}
        }
        replicas.work_on(shard, cx, |replica, cx| replica.peer_message(from, message, cx));
    }

    /// Checks whether to accept a message from the node `from` that refers to the shard `about`. Returns the shard if
    /// this node has a replica of it, and the sender may have one too. Otherwise returns `None`, and the message must
    /// be dropped.
    #[inline]
    fn shard_shared_with(
        &mut self,
        from: NodeId,
        about: Option<ShardId>,
        outputs: &mut Vec<Output>,
    ) -> Option<ShardId> {
        let view = self.environment.view();
        let is_planned_here = |shard| view.map.replicas_of(shard).any(|place| place.node == view.node);
        match about.and_then(|shard| self.replicas.get(shard)) {
            Some(replica) if replica.may_be_on(from, view.map) => return about,
            // The sender may have joined the Raft group since this node last updated its shard map.
            Some(_) => {
                self.map_sync.fetch_also_from(from, view.map);
                refuse(from, about, MessageRefusal::SenderNotInGroup, outputs);
            }
            // Replicas are only created by `CreateReplica` or a split, never because a message for them arrived.
            None if about.is_some_and(is_planned_here) => {}
            // A split's child may campaign before it is on the map.
            None if about.is_some_and(|shard| view.members().is_splitting(shard)) => {}
            // A node that is being filled may receive messages for a new replica before that replica appears in its
            // shard map.
            None if view.members().standing(view.node) == Standing::Filling => self.map_sync.fetch_soon(),
            None => refuse(from, about, MessageRefusal::ShardNotHere, outputs),
        }
        None
    }

    #[inline]
    pub(super) fn request(&mut self, request: Request, outputs: &mut Vec<Output>) {
        assert!(!request.id.is_of_node(), "the shell leaves the node's own numbers for requests alone");
        if let Err(error) = self.check_operation(&request.operation) {
            return outputs.push(Output::Reply { request: request.id, result: Err(error) });
        }

        if let Operation::ChangeCluster(command) = &request.operation {
            self.planning.record_request(command, &self.environment.map);
        }

        // Backup steps are handled by the node, because it retains the files that they read.
        if let Operation::Backup(backup) = &request.operation
            && let (&BackupRequest::Step(cut, step), Some(_)) = (&**backup, self.replicas.get(request.shard))
        {
            return self.backup_step(&request, cut, step, outputs);
        }

        // Only opening a snapshot requires a local replica. Pins and snapshot tables belong to the node.
        if let Operation::Snapshot(operation) = &request.operation
            && (!matches!(**operation, SnapshotRequest::Open(..)) || self.replicas.get(request.shard).is_some())
        {
            return self.snapshot_request(&request, operation, outputs);
        }

        // A transaction with several hash tags may span shards, and is coordinated by the node that has its primary
        // shard. On any other node, `submit` redirects the client to that shard.
        let (coordinator, mut shards, mut cx) = self.lend_to_coordinator(outputs);
        match &request.operation {
            Operation::Transact(transaction)
                if transaction.is_spread() && shards.replicas.get(request.shard).is_some() =>
            {
                coordinator.coordinate(&request, (**transaction).clone(), &mut shards, &mut cx);
            }
            _ => shards.submit(request, &mut cx),
        }
    }

    #[cold]
    fn backup_step(&mut self, request: &Request, id: CutId, step: BackupStep, outputs: &mut Vec<Output>) {
        if let (BackupStep::Hold { micros }, META_SHARD) = (step, request.shard)
            && self.replicas.leading(META_SHARD).is_some_and(|meta| meta.awaits_cut_of(id))
        {
            let (snapshots, mut scope) = self.lend_to_snapshots(outputs);
            return snapshots.cut_for_backup(request.id, id, micros, &mut scope);
        }
        let cx = &mut self.environment.context(outputs);
        self.backup_files.step(request.id, (request.shard, id), step, &mut self.replicas, cx);
    }

    #[cold]
    fn snapshot_request(&mut self, request: &Request, operation: &SnapshotRequest, outputs: &mut Vec<Output>) {
        let (snapshots, mut scope) = self.lend_to_snapshots(outputs);
        snapshots.request(request.id, request.shard, request.deadline, operation.clone(), &mut scope);
    }

    /// Rejects an operation that the cluster can't perform yet, for example because its feature level is too low. The
    /// check doesn't depend on the target shard.
    #[inline]
    fn check_operation(&self, operation: &Operation) -> Result<(), Error> {
        let view = self.environment.view();
        if let Operation::ChangeCluster(command) = operation {
            self.claims.check_join(command, view)?;
            self.user_sync.check_change(command, &self.replicas)?;
        }
        let needed = match operation {
            _ if view.level() >= Level::NEWEST => return Ok(()),
            // An operator must be able to end a hold, and to manage the members of a cluster that doesn't serve yet.
            Operation::ChangeCluster(_) | Operation::TransferLeader { .. } => operation.level(),
            _ => operation.level().max(view.settings.level_min()),
        };
        if view.level() < needed { Err(levels::too_low(needed, &self.replicas, view)) } else { Ok(()) }
    }

    fn synced(&mut self, report: &LogReport, outputs: &mut Vec<Output>) {
        self.environment.outbox.batcher.synced(report.number);
        self.pings.record_sync(report.sync_micros, self.environment.clock.steady());
        self.environment.pressure.record_log_report(report, &self.environment.settings);

        let cx = &mut self.environment.context(outputs);
        self.replicas.synced(report.number, cx, |shard, message, replicas, cx| {
            self.snapshot_sender.send_snapshot(shard, message, replicas, cx);
        });

        // A removed replica's files may be deleted only after the corresponding WAL block is synced.
        self.lifecycle.synced(report.number, cx.outputs);

        // The WAL can't free its old segments while these shards still have entries in them.
        for shard in &report.pinned_by {
            self.replicas.work_on(*shard, cx, |replica, cx| replica.force_truncate_log(cx));
        }
        if report.wants_meta_checkpoint {
            self.replicas.work_on(META_SHARD, cx, |replica, cx| {
                // A checkpoint adds a log entry, which would need another checkpoint a few segments later.
                replica.truncate_log_to_checkpoint(cx);
                if replica.log_bytes() > 0 {
                    replica.request_checkpoint();
                    replica.truncate_log_to_checkpoint(cx);
                }
            });
        }
    }

    fn fetched(&mut self, fetch: &Fetch, outputs: &mut Vec<Output>) {
        self.environment.outbox.fetches.end(fetch);
        self.snapshots.fetched(fetch);
        // The replica that started the fetch may have been removed in the meantime, and replaced by another replica of
        // the same shard.
        if self.replicas.get(fetch.shard).is_some_and(|replica| replica.id() == fetch.replica) {
            let cx = &mut self.environment.context(outputs);
            self.replicas.work_on(fetch.shard, cx, |replica, cx| replica.fetched(fetch, cx));
        }
    }

    fn checkpoint_event(&mut self, event: CheckpointEvent, outputs: &mut Vec<Output>) {
        if matches!(event, CheckpointEvent::Inserted { .. }) {
            self.snapshots.record_checkpoint();
        }

        let replicas = &mut self.replicas;
        let cx = &mut self.environment.context(outputs);
        let replica = match &event {
            CheckpointEvent::Loaded { replica, .. }
            | CheckpointEvent::LoadFailed { replica, .. }
            | CheckpointEvent::LoadDeferred { replica, .. }
            | CheckpointEvent::Durable { replica, .. }
            | CheckpointEvent::Inserted { replica, .. }
            | CheckpointEvent::NoSpace { replica, .. }
            | CheckpointEvent::Confirmed { replica, .. }
            | CheckpointEvent::TreeFailed { replica, .. }
            | CheckpointEvent::FileLost { replica, .. }
            | CheckpointEvent::Staged { replica, .. }
            | CheckpointEvent::StageFailed { replica, .. }
            | CheckpointEvent::PieceWritten { replica, .. }
            | CheckpointEvent::VerifiedPart { replica, .. }
            | CheckpointEvent::Verified { replica, .. } => *replica,

            CheckpointEvent::Offered { stream, .. }
            | CheckpointEvent::OfferFailed { stream }
            | CheckpointEvent::PieceRead { stream, .. } => {
                // Backups and Raft snapshots use the same jobs to read files. An event that matches no backup stream
                // belongs to a Raft snapshot.
                let Some(event) = self.backup_files.checkpoint_event(*stream, event, replicas, cx) else { return };
                return self.snapshot_sender.checkpoint_event(event, replicas, cx);
            }

            &CheckpointEvent::Prepared { shard, replica } => {
                let (splits, mut scope) = self.lend_to_splits(outputs);
                return splits.advance_copy_finished(shard, replica, &mut scope);
            }
            CheckpointEvent::SplitCopied { .. }
            | CheckpointEvent::SplitCopyFailed { .. }
            | CheckpointEvent::ChildSummed { .. }
            | CheckpointEvent::Leftovers { .. } => {
                return self.splits.checkpoint_event(event, replicas, &mut self.lifecycle, cx);
            }
            CheckpointEvent::SlicesSummed { replica, slices } => {
                return self.planning.divisibility.record_sums(*replica, slices.as_deref().copied());
            }

            CheckpointEvent::Destroyed { replica } => return self.lifecycle.files_deleted(*replica, replicas, cx),
            CheckpointEvent::Unpinned { first } => return self.snapshots.unpinned(*first),
            CheckpointEvent::CompactionHeadroom { bytes } => {
                return self.environment.pressure.disk.record_compaction_bytes(*bytes);
            }
            // The shell will stop the process. Until then, nothing may rely on this disk.
            CheckpointEvent::DiskFailed { .. } => return,
        };

        // Route the event by replica id rather than by shard, because another replica of the shard may have replaced
        // this one on the node.
        let Some(shard) = replicas.shard_of(replica) else { return };
        let is_confirmed = matches!(event, CheckpointEvent::Confirmed { .. });
        replicas.work_on(shard, cx, |replica, cx| replica.checkpoint_event(event, cx));

        // Backups and splits only copy confirmed checkpoints, and may have been waiting for this one.
        if is_confirmed {
            self.backup_files.confirmed(shard, replicas, cx);
            let (splits, mut scope) = self.lend_to_splits(outputs);
            splits.checkpoint_confirmed(shard, &mut scope);
        }
    }
}
