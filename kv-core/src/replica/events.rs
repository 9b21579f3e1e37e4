//! Handles a replica's inputs other than requests, ticks and Raft messages: other peer messages, job results from the
//! checkpoint thread, and commands from the node.

use super::{
    Replica,
    consensus::validate,
    expiry,
    machine::{Fault, LoadedState, Offer},
};
use crate::{
    checkpoint::job::CheckpointEvent,
    membership::planner::ShardSize,
    model::{
        command::Command,
        shard_map::CheckedMap,
        types::{LogIndex, NodeId, ReplicaId, Time},
    },
    state::record::Footer,
    turn::{
        Context,
        io::MessageRefusal,
        message::{ClaimedLeadership, PeerMessage},
    },
};

impl Replica {
    /// Handles a message other than a Raft message from a peer that hosts another replica of this shard. Messages about
    /// ReadIndex rounds and outgoing snapshot streams don't arrive here, because the node handles them itself.
    pub(crate) fn peer_message(&mut self, from: NodeId, message: PeerMessage, cx: &mut Context<'_>) {
        let Self { consensus, machine, requests, .. } = self;
        let taken = match message {
            PeerMessage::Marks { report, .. } => machine.handle_mark_report(from, report, consensus, cx),
            PeerMessage::StateAsk { .. } => machine.handle_state_request(from, consensus, cx),
            PeerMessage::SnapshotOffer { stream, manifest, message, .. } => {
                machine.handle_offer(Offer { from, stream, manifest, message }, consensus, cx)
            }
            PeerMessage::SnapshotChunk { stream, file, offset, bytes, .. } => {
                machine.receiver.piece_received(from, stream, file, offset, bytes, cx);
                Ok(())
            }
            PeerMessage::Time { report, .. } => {
                machine.handle_time_report(from, report, consensus, cx);
                Ok(())
            }
            PeerMessage::ReadProbe { probe, is_watched, .. } => {
                requests.handle_probe(from, probe, is_watched, consensus, cx);
                Ok(())
            }
            PeerMessage::ReadProbeAnswer { probe, index, .. } => {
                requests.handle_probe_response(from, probe, index, cx);
                Ok(())
            }
            _ => Ok(()),
        };
        self.handle_if_failed(taken, cx);
    }

    /// Handles the result of a checkpoint thread job for this replica. Results for outgoing snapshot streams are
    /// handled by the node instead.
    pub(crate) fn checkpoint_event(&mut self, event: CheckpointEvent, cx: &mut Context<'_>) {
        if let CheckpointEvent::Loaded { footer, data_bytes, .. }
        | CheckpointEvent::Durable { footer, data_bytes, .. } = &event
        {
            let header = &footer.header;
            // After a split, the files still contain the child's records. Report that size without an arc, so that it
            // doesn't trigger another split.
            let has_leftovers = !header.offshoots.is_empty() || header.strays_since > LogIndex(0);
            self.size = ShardSize { bytes: *data_bytes, arc: header.arc.filter(|_| !has_leftovers) };
        }

        let Self { consensus, machine, .. } = self;
        let taken = match event {
            CheckpointEvent::Loaded { footer, checkpoints, confirmed, sessions, resident, .. } => {
                self.loaded(LoadedState { footer, checkpoints, confirmed, sessions, resident }, cx)
            }
            CheckpointEvent::LoadFailed { reason, .. } => machine.load_failed(reason),
            CheckpointEvent::TreeFailed { reason, .. } | CheckpointEvent::FileLost { reason, .. } => {
                Err(Fault::Distrusted(reason))
            }
            CheckpointEvent::Verified { staging, header, .. } => machine.verified(staging, &header, consensus, cx),
            event => {
                self.job_done(event, cx);
                Ok(())
            }
        };
        self.handle_if_failed(taken, cx);
    }

    /// Handles an event from the checkpoint thread that can't invalidate the replica's state or log, such as a
    /// completed checkpoint write.
    fn job_done(&mut self, event: CheckpointEvent, cx: &mut Context<'_>) {
        let Self { consensus, machine, .. } = self;
        match event {
            CheckpointEvent::LoadDeferred { .. } => machine.load_deferred(),
            CheckpointEvent::Durable { footer, .. } => self.checkpoint_durable(&footer, cx),
            CheckpointEvent::Inserted { index, .. } => machine.checkpoint_inserted(index, cx),
            CheckpointEvent::NoSpace { table, header, .. } => machine.checkpoint_out_of_space(table, header),
            CheckpointEvent::Confirmed { index, .. } => machine.confirmation_persisted(index, consensus, cx),
            CheckpointEvent::Staged { staging, missing, .. } => machine.receiver.staged(staging, &missing, cx),
            CheckpointEvent::VerifiedPart { staging, bytes, .. } => machine.receiver.verified_part(staging, bytes, cx),
            CheckpointEvent::StageFailed { staging, .. } => machine.receiver.stage_failed(staging, consensus, cx),
            CheckpointEvent::PieceWritten { staging, file, next_offset, .. } => {
                machine.receiver.piece_written(staging, file, next_offset, cx);
            }
            _ => {}
        }
    }

    /// Activates a state that finished loading and verification. Requests whose entries it already includes are
    /// answered first, and then its checkpoints are compared with those of the other replicas.
    fn loaded(&mut self, loaded: LoadedState, cx: &mut Context<'_>) -> Result<(), Fault> {
        let Some(loaded) = self.machine.loaded(loaded, &self.consensus, cx)? else { return Ok(()) };
        self.requests.state_loaded(loaded.index(), cx);
        self.machine.adopt_loaded_checkpoints(&loaded, &mut self.consensus, cx)?;
        self.consensus.campaign_when_verified(cx);
        Ok(())
    }

    /// Handles a checkpoint that was synced and read back: compares its digest with those of the other replicas, and
    /// sends them a digest report. If a quorum has a different digest, this replica discards its state and sends a
    /// report that lists no checkpoints.
    fn checkpoint_durable(&mut self, footer: &Footer, cx: &mut Context<'_>) {
        if self.machine.checkpoint_durable(footer, &self.consensus) {
            let compared = self.machine.compare(&self.consensus, cx);
            self.handle_if_failed(compared, cx);
            self.machine.marks.report_checkpoint(&self.consensus, cx);
        }
    }
}

/// ReadIndex rounds, with which leaders confirm their leadership.
impl Replica {
    /// Returns whether this replica still recognizes the sender of a ReadIndex round as its leader.
    ///
    /// # Errors
    /// Fails if a correct replica would never make this claim.
    pub(crate) fn accepts_leader(
        &self,
        from: NodeId,
        claimed: ClaimedLeadership,
        map: &CheckedMap,
    ) -> Result<bool, MessageRefusal> {
        validate::accepts_leader(&self.consensus, from, claimed, map)
    }

    /// Promises not to help elect a new leader before `until`, a time on the node's monotonic clock. The leader's read
    /// lease relies on this promise. An idle (quiescent) replica doesn't need to be woken to make it.
    pub(crate) fn promise(&mut self, until: Time) {
        self.consensus.promise(until);
    }

    /// Records a follower's acknowledgement of this leader in ReadIndex round `number`. The follower is on node `from`,
    /// and grants a read lease of `lease_micros`. Returns whether the acknowledgement completes any round.
    ///
    /// # Errors
    /// Fails if a correct node would never send this acknowledgement.
    pub(crate) fn record_round_ack(
        &mut self,
        from: NodeId,
        number: u64,
        lease_micros: u64,
    ) -> Result<bool, MessageRefusal> {
        self.requests.record_round_ack(from, number, lease_micros, &self.consensus)
    }
}

/// Leadership.
impl Replica {
    /// Makes the preferred leader of a new shard campaign immediately.
    pub(crate) fn campaign_first(&mut self, steady: Time) {
        self.consensus.campaign_first(steady);
    }

    /// Starts the first election of a shard that a split has just created.
    pub(crate) fn campaign_after_split(&mut self, cx: &Context<'_>) {
        self.consensus.campaign_after_split(cx);
    }

    /// Handles the loss of the node that hosts this replica's leader, which may start an early election.
    pub(crate) fn lose_leader(&mut self, cx: &Context<'_>) {
        if !self.machine.is_quarantined() {
            self.consensus.lose_leader(self.machine.state().is_some(), cx);
        }
    }

    /// Prepares for the node shutting down. The replica transfers leadership away, and no longer accepts it.
    pub(crate) fn prepare_to_stop(&mut self) {
        // An `Expire` command without keys only records the shard's time in the log.
        if expiry::must_log_time_before_stop(&self.consensus, &self.machine) {
            self.requests.queue_expiry(Command::Expire(Vec::new()));
        }
        self.consensus.prepare_to_stop();
    }

    /// Reports to Raft that a message to replica `to` couldn't be delivered.
    pub(crate) fn report_unreachable(&mut self, to: ReplicaId) {
        self.consensus.report_unreachable(to);
    }

    /// Notifies the replica that the node's clock jumped backwards by `micros` microseconds.
    pub(crate) fn clock_went_back(&mut self, micros: u64) {
        self.requests.clock_went_back(micros);
    }
}

/// State loading, checkpoints and consistency checks.
impl Replica {
    /// Corrupts the state without going through the Raft log. Only for fault injection in the simulator.
    pub(crate) fn corrupt_state(&mut self, random: u64) -> bool {
        self.machine.corrupt(random)
    }

    /// Evicts the oldest changes from the watch history until it uses at most `bytes_max` bytes.
    pub(crate) fn trim_history_to(&mut self, bytes_max: usize) {
        self.machine.history.trim_to(bytes_max, self.requests.was_watched());
    }

    /// Starts loading and verifying the replica's state from its checkpoints.
    pub(crate) fn load(&mut self, cx: &mut Context<'_>) {
        self.machine.load(&self.consensus, cx);
    }

    /// Requests a new checkpoint, for example because another replica needs one or to free WAL space.
    pub(crate) fn request_checkpoint(&mut self) {
        self.machine.request_checkpoint();
    }

    /// Truncates the Raft log up to the confirmed checkpoint, except for entries that a snapshot receiver still needs.
    pub(crate) fn truncate_log_to_checkpoint(&mut self, cx: &mut Context<'_>) {
        self.machine.truncate_log_to_checkpoint(&mut self.consensus, cx);
    }

    /// Truncates the Raft log as far as possible, even entries that a snapshot receiver needs, because the node retains
    /// too much log.
    pub(crate) fn force_truncate_log(&mut self, cx: &mut Context<'_>) {
        self.machine.force_truncate_log(&mut self.consensus, cx);
    }
}

/// Sending Raft snapshots to other replicas, and receiving them.
impl Replica {
    /// Returns the total bytes appended to the Raft log since the replica was opened. A snapshot transfer has to
    /// outpace this growth.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.consensus.log().appended_bytes()
    }

    /// Retains the log entries after `index` for up to `ticks` ticks, for a replica that is being sent a snapshot.
    pub(crate) fn retain_log_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        self.machine.retained.keep_log_for(replica, index, ticks);
    }

    /// Protects the checkpoint files up to `index` from compaction. They were sent to replica `to` as a Raft snapshot,
    /// and a follow-up snapshot may reuse them.
    pub(crate) fn retain_files_for(&mut self, to: ReplicaId, index: LogIndex, cx: &mut Context<'_>) {
        self.machine.retained.keep_files_for(to, index, cx.settings.stream_ticks_max);
        self.machine.retained.pin(&self.consensus, cx);
    }

    /// Handles the success or failure of a snapshot transfer that Raft requested.
    pub(crate) fn snapshot_sent(&mut self, to: ReplicaId, is_complete: bool) {
        if !self.machine.is_quarantined() {
            if !is_complete {
                // The next snapshot will use the newest checkpoint, so the log retained for this one is no longer
                // needed.
                self.machine.retained.release_log(to);
            }
            self.consensus.snapshot_sent(to, is_complete);
        }
    }
}
