//! A replica's inputs beside requests, ticks and raft's messages: other messages of peers, reports of the checkpoint
//! thread on its jobs, and what the node tells it to do.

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
    /// Takes a message about the shard from a node that holds it. The node takes those about rounds and outgoing
    /// streams itself.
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

    /// Takes a report of the checkpoint thread on a job for this replica. The node takes those about outgoing streams
    /// itself.
    pub(crate) fn checkpoint_event(&mut self, event: CheckpointEvent, cx: &mut Context<'_>) {
        if let CheckpointEvent::Loaded { footer, data_bytes, .. }
        | CheckpointEvent::Durable { footer, data_bytes, .. } = &event
        {
            let header = &footer.header;
            // After a split the files still hold records of the child. Such a size is given without an arc, so that the
            // shard is not split again because of it.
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

    /// Takes a report that finds no fault.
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

    /// The state is loaded and proven. Requests whose entry it holds already are answered first; then its checkpoints
    /// are compared with those of other replicas.
    fn loaded(&mut self, loaded: LoadedState, cx: &mut Context<'_>) -> Result<(), Fault> {
        let Some(loaded) = self.machine.loaded(loaded, &self.consensus, cx)? else { return Ok(()) };
        self.requests.state_loaded(loaded.index(), cx);
        self.machine.adopt_loaded_checkpoints(&loaded, &mut self.consensus, cx)?;
        self.consensus.campaign_when_verified(cx);
        Ok(())
    }

    /// A checkpoint is synced and was read back. It is reported in any case: a replica whose state was outvoted reports
    /// that it holds none.
    fn checkpoint_durable(&mut self, footer: &Footer, cx: &mut Context<'_>) {
        if self.machine.checkpoint_durable(footer, &self.consensus) {
            let compared = self.machine.compare(&self.consensus, cx);
            self.handle_if_failed(compared, cx);
            self.machine.marks.report_checkpoint(&self.consensus, cx);
        }
    }
}

/// The rounds by which leaders prove that they still lead.
impl Replica {
    /// Whether this replica still takes the sender of a round for its leader.
    ///
    /// # Errors
    /// If no honest replica makes this claim.
    pub(crate) fn accepts_leader(
        &self,
        from: NodeId,
        claimed: ClaimedLeadership,
        map: &CheckedMap,
    ) -> Result<bool, MessageRefusal> {
        validate::accepts_leader(&self.consensus, from, claimed, map)
    }

    /// Promises to help to elect nobody before this time of the node's steady clock. A quiescent replica may stay so.
    pub(crate) fn promise(&mut self, until: Time) {
        self.consensus.promise(until);
    }

    /// The replica on another node recognised this one in a round: true if that proves anything that was not proven
    /// before. Its promise allows a lease of `lease_micros`.
    ///
    /// # Errors
    /// If no honest node says so.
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
    /// The preferred leader of a new shard campaigns at once.
    pub(crate) fn campaign_first(&mut self, steady: Time) {
        self.consensus.campaign_first(steady);
    }

    /// The node of this replica's leader is lost.
    pub(crate) fn lose_leader(&mut self, cx: &Context<'_>) {
        if !self.machine.is_quarantined() {
            self.consensus.lose_leader(self.machine.state().is_some(), cx);
        }
    }

    /// The node is about to stop: the replica hands its leadership over, and takes none.
    pub(crate) fn prepare_to_stop(&mut self) {
        // An expiry without keys writes only the shard's time to the log.
        if expiry::must_log_time_before_stop(&self.consensus, &self.machine) {
            self.requests.queue_expiry(Command::Expire(Vec::new()));
        }
        self.consensus.prepare_to_stop();
    }

    /// A message to another replica did not arrive.
    pub(crate) fn report_unreachable(&mut self, to: ReplicaId) {
        self.consensus.report_unreachable(to);
    }

    /// The node's clock went back by so much.
    pub(crate) fn clock_went_back(&mut self, micros: u64) {
        self.requests.clock_went_back(micros);
    }
}

/// Loads, checkpoints and consistency checks.
impl Replica {
    /// Damages the state without an entry in the log, for the simulator.
    pub(crate) fn corrupt_state(&mut self, random: u64) -> bool {
        self.machine.corrupt(random)
    }

    /// Forgets the oldest changes that are kept for watches, down to so many bytes.
    pub(crate) fn trim_history_to(&mut self, bytes_max: usize) {
        self.machine.history.trim_to(bytes_max, self.requests.was_watched());
    }

    /// Has the state loaded and proven.
    pub(crate) fn load(&mut self, cx: &mut Context<'_>) {
        self.machine.load(&self.consensus, cx);
    }

    /// Another replica, or the log on disk, needs a newer checkpoint.
    pub(crate) fn request_checkpoint(&mut self) {
        self.machine.request_checkpoint();
    }

    /// Gives up all log behind the checkpoint that no receiver of a snapshot needs.
    pub(crate) fn unpin_log(&mut self, cx: &mut Context<'_>) {
        self.machine.unpin_log(&mut self.consensus, cx);
    }

    /// The node holds too much log: this replica gives up all that it can spare.
    pub(crate) fn force_truncate_log(&mut self, cx: &mut Context<'_>) {
        self.machine.force_truncate_log(&mut self.consensus, cx);
    }
}

/// Snapshots that are sent to other replicas and received from them.
impl Replica {
    /// The bytes that were appended to the log since the replica was opened. A snapshot has to outrun them.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.consensus.log().appended_bytes()
    }

    /// Keeps the log above an index for a replica that is being sent a snapshot.
    pub(crate) fn retain_log_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        self.machine.retained.keep_log_for(replica, index, ticks);
    }

    /// Keeps the files up to a checkpoint as they are, since a replica was sent them.
    pub(crate) fn retain_files_for(&mut self, to: ReplicaId, index: LogIndex, cx: &mut Context<'_>) {
        self.machine.retained.keep_files_for(to, index, cx.settings.stream_ticks_max);
        self.machine.retained.pin(&self.consensus, cx);
    }

    /// A snapshot that raft wanted sent has arrived, or has not.
    pub(crate) fn snapshot_sent(&mut self, to: ReplicaId, is_complete: bool) {
        if !self.machine.is_quarantined() {
            if !is_complete {
                // The next snapshot will be of the newest checkpoint, and needs no log from behind this one.
                self.machine.retained.release_log(to);
            }
            self.consensus.snapshot_sent(to, is_complete);
        }
    }
}
