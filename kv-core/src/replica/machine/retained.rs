//! Retains Raft log entries and checkpoint files until the receiver of a Raft snapshot has caught up.
//!
//! After installing a snapshot, a receiver needs the entries that follow it, so the leader retains them as long as the
//! node's limits allow. Otherwise raft sends another snapshot. Such a *follow-up round* only carries the delta files
//! written since the previous round, because both replicas *pin* the files that they share, which stops compaction from
//! replacing them. As long as files are transferred faster than the shard is written, each round is therefore shorter
//! than the last, until the retained log covers a whole round.
//!
//! *Limitation*: a new leader has different files, and may have to send all of them. A leader therefore avoids
//! transferring leadership, if it can, until the receiver has caught up.

use std::collections::BTreeMap;

use crate::{
    checkpoint::job::CheckpointJob,
    model::types::{LogIndex, ReplicaId},
    replica::consensus::Consensus,
    turn::Context,
};

/// Number of ticks that a voter waits for a new entry or another snapshot after installing a Raft snapshot. If neither
/// arrives, the voter assumes that the shard is idle and that it has caught up.
const IDLE_TICKS: u64 = 200;

#[derive(Debug, Default)]
pub(crate) struct SnapshotRetention {
    receivers: BTreeMap<ReplicaId, ReceiverRetention>,
    /// Log index of the snapshot that this replica installed. Cleared once the replica has caught up.
    installed: Option<LogIndex>,
    /// Number of ticks since this replica last received or loaded checkpoint files.
    idle_ticks: u64,
    /// The checkpoint thread must not compact the files up to the checkpoint at this log index. The value that was last
    /// sent to that thread is kept here, so that only changes are sent.
    pinned: Option<LogIndex>,
}

/// The Raft log entries and checkpoint files that a leader retains for one replica that is catching up from a Raft
/// snapshot.
#[derive(Debug, Default)]
struct ReceiverRetention {
    log_above: Option<LogIndex>,
    files_up_to: Option<LogIndex>,
    ticks_left: u64,
}

impl SnapshotRetention {
    /// Creates the retention state for a starting replica. `installed` is the index of the last snapshot install
    /// recorded in the WAL.
    pub(super) fn new(installed: Option<LogIndex>) -> Self {
        Self { installed, ..Self::default() }
    }

    /// Retains the Raft log entries after `index` for `replica`. The retention expires after `ticks` ticks.
    pub(crate) fn keep_log_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        let needs = self.receivers.entry(replica).or_default();
        needs.log_above = Some(index);
        needs.ticks_left = ticks;
    }

    /// Protects the checkpoint files up to log index `index` from compaction, while `replica` catches up from a Raft
    /// snapshot. The protection expires after `ticks` ticks.
    pub(crate) fn keep_files_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        let needs = self.receivers.entry(replica).or_default();
        needs.files_up_to = Some(index);
        needs.ticks_left = ticks;
    }

    pub(super) fn keep_installed(&mut self, index: LogIndex) {
        self.installed = Some(index);
        self.idle_ticks = 0;
    }

    /// Stops retaining log entries for a replica whose snapshot transfer failed. The next snapshot sent to that replica
    /// will use the newest checkpoint.
    pub(crate) fn release_log(&mut self, replica: ReplicaId) {
        self.receivers.entry(replica).and_modify(|needs| needs.log_above = None);
    }

    /// Stops retaining Raft log entries for any snapshot receiver that has not yet caught up to the log index
    /// `checkpoint`.
    pub(super) fn release_logs_below(&mut self, checkpoint: Option<LogIndex>) {
        for needs in self.receivers.values_mut() {
            let released = needs.log_above.take_if(|above| Some(*above) < checkpoint);
            point!(LogRelieved if released.is_some());
        }
    }

    /// Releases the entries and files retained for receivers that have caught up or left the group, or for all
    /// receivers if this replica is not the leader. Called on every tick.
    pub(crate) fn release_caught_up(&mut self, applied: Option<LogIndex>, consensus: &Consensus, cx: &mut Context<'_>) {
        self.receivers.retain(|replica, needs| {
            let Some(matched) = consensus.matched(*replica).filter(|_| consensus.leads()) else { return false };
            // The receiver no longer needs the entries it has acknowledged, so the retained log shrinks as it catches
            // up.
            needs.log_above = needs.log_above.map(|above| above.max(matched));
            // A learner is promoted to voter when it has nearly caught up, and may need one more snapshot before the
            // move completes.
            Some(matched) < consensus.confirmed_checkpoint().max(needs.log_above)
                || !consensus.is_settled_voter(*replica)
        });

        // The receiver also pins its snapshot's files, because a follow-up round only sends the deltas on top of them.
        // An idle shard has no new entries from which the replica could detect that it has caught up, so fall back to a
        // timeout.
        let has_caught_up = (applied > self.installed && consensus.has_caught_up()) || self.idle_ticks >= IDLE_TICKS;
        self.installed.take_if(|_| has_caught_up && consensus.is_settled_voter(consensus.id()));
        self.pin(consensus, cx);
    }

    /// Updates which files the checkpoint thread must protect from compaction, if that has changed.
    pub(crate) fn pin(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        let index = self.receivers.values().filter_map(|needs| needs.files_up_to).chain(self.installed).max();
        if std::mem::replace(&mut self.pinned, index) != index {
            cx.start_job(CheckpointJob::Pin { replica: consensus.id(), index });
        }
    }

    /// Returns whether no log entries or files are being retained.
    pub(super) fn is_empty(&self) -> bool {
        self.receivers.is_empty() && self.installed.is_none()
    }

    /// Returns the index after which Raft log entries must be retained for snapshot receivers, if any.
    pub(super) fn lowest(&self) -> Option<LogIndex> {
        self.receivers.values().filter_map(|needs| needs.log_above).min()
    }

    pub(super) fn tick(&mut self, is_idle: bool) {
        self.idle_ticks = if is_idle { self.idle_ticks + 1 } else { 0 };
        self.receivers.retain(|_, needs| {
            needs.ticks_left = needs.ticks_left.saturating_sub(1);
            point!(LogKeptLongEnough if needs.ticks_left == 0);
            needs.ticks_left > 0 && needs.log_above.or(needs.files_up_to).is_some()
        });
    }
}
