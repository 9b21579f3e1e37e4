//! Events for one replica: messages of peers, and reports of the checkpoint thread on its jobs.

use super::{
    Replica,
    machine::{Fault, LoadedState},
};
use crate::{
    checkpoint::job::CheckpointEvent,
    membership::planner::ShardSize,
    model::types::{LogIndex, NodeId},
    state::record::Footer,
    storage::disk::StateStore,
    turn::{Context, message::PeerMessage},
};

impl Replica {
    /// Takes a message about the shard from a node that holds it. The node takes those about rounds and outgoing
    /// streams itself.
    pub(crate) fn peer_message<S: StateStore>(&mut self, from: NodeId, message: PeerMessage, cx: &mut Context<'_, S>) {
        let Self { consensus, machine, requests, .. } = self;
        let taken = match message {
            PeerMessage::Marks { report, .. } => machine.reported(from, report, consensus, cx),
            PeerMessage::StateAsk { .. } => machine.state_asked(from, consensus, cx),
            PeerMessage::SnapshotOffer { stream, manifest, message, .. } => {
                machine.offered((from, stream), manifest, message, consensus, cx)
            }
            PeerMessage::SnapshotChunk { stream, file, offset, bytes, .. } => {
                machine.piece_received((from, stream), file, offset, bytes, cx);
                Ok(())
            }
            PeerMessage::Time { report, .. } => {
                machine.time_reported(from, report, consensus, cx);
                Ok(())
            }
            PeerMessage::ReadProbe { probe, is_watched, .. } => {
                requests.probed(from, probe, is_watched, consensus, cx);
                Ok(())
            }
            PeerMessage::ReadProbeAnswer { probe, index, .. } => {
                requests.probe_answered(from, probe, index, cx);
                Ok(())
            }
            _ => Ok(()),
        };
        self.check(taken, cx);
    }

    /// Takes a report of the checkpoint thread on a job for this replica. The node takes those about outgoing streams
    /// itself.
    pub(crate) fn checkpoint_event<S: StateStore>(&mut self, event: CheckpointEvent, cx: &mut Context<'_, S>) {
        if let CheckpointEvent::Loaded { footer, data_bytes, .. }
        | CheckpointEvent::Durable { footer, data_bytes, .. } = &event
        {
            let header = &footer.header;
            let has_leftovers = !header.split_children.is_empty() || header.leftovers_since > LogIndex(0);
            self.size = ShardSize { bytes: *data_bytes, arc: header.arc.filter(|_| !has_leftovers) };
        }
        let Self { consensus, machine, .. } = self;
        let taken = match event {
            CheckpointEvent::Loaded { footer, checkpoints, confirmed, sessions, resident, .. } => {
                self.loaded(LoadedState { footer, checkpoints, confirmed, sessions, resident }, cx)
            }
            CheckpointEvent::LoadFailed { reason, .. } => machine.load_failed(reason),
            CheckpointEvent::TreeFailed { reason, .. } => Err(Fault::Distrusted(reason)),
            CheckpointEvent::Verified { staging, header, .. } => machine.verified(staging, &header, consensus, cx),
            event => {
                self.job_done(event, cx);
                Ok(())
            }
        };
        self.check(taken, cx);
    }

    /// Takes a report that finds no fault.
    fn job_done<S: StateStore>(&mut self, event: CheckpointEvent, cx: &mut Context<'_, S>) {
        let Self { consensus, machine, .. } = self;
        match event {
            CheckpointEvent::LoadPutOff { .. } => machine.load_put_off(),
            CheckpointEvent::Durable { footer, .. } => self.checkpoint_durable(&footer, cx),
            CheckpointEvent::Inserted { index, .. } => machine.checkpoint_inserted(index, cx),
            CheckpointEvent::NoRoom { table, header, .. } => machine.checkpoint_has_no_room(table, header),
            CheckpointEvent::Confirmed { index, .. } => machine.confirmation_noted(index, consensus, cx),
            CheckpointEvent::Staged { staging, lacking, .. } => machine.staged(staging, &lacking, cx),
            CheckpointEvent::StageFailed { staging, .. } => machine.stage_failed(staging, consensus, cx),
            CheckpointEvent::PieceWritten { staging, file, next_offset, .. } => {
                machine.piece_written(staging, file, next_offset, cx);
            }
            _ => {}
        }
    }

    /// The state is loaded and proven. Requests whose entry it holds already are answered first; then its checkpoints
    /// are compared with those of other replicas.
    fn loaded<S: StateStore>(&mut self, loaded: LoadedState, cx: &mut Context<'_, S>) -> Result<(), Fault> {
        let Some(loaded) = self.machine.loaded(loaded, &self.consensus, cx)? else { return Ok(()) };
        self.requests.state_loaded(loaded.index(), cx);
        self.machine.hold_loaded(&loaded, &mut self.consensus, cx)?;
        self.consensus.campaign_when_proven(cx);
        Ok(())
    }

    /// A checkpoint is synced and was read back. It is reported in any case: a replica whose state was outvoted reports
    /// that it holds none.
    fn checkpoint_durable<S: StateStore>(&mut self, footer: &Footer, cx: &mut Context<'_, S>) {
        if self.machine.checkpoint_durable(footer, &self.consensus) {
            let compared = self.machine.compare(&self.consensus, cx);
            self.check(compared, cx);
            self.machine.report_checkpoint(&self.consensus, cx);
        }
    }
}
