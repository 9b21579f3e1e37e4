//! Entries and files that are kept until the receiver of a snapshot has caught up.
//!
//! A receiver needs the entries behind its snapshot next, so the leader keeps them while the node's bounds allow it.
//! Otherwise raft sends another snapshot. That *further round* carries only the deltas since the last one, because both
//! replicas *pin* the files that they share, and no merge replaces those. So rounds get shorter as long as files move
//! faster than the shard is written, until the log bridges one.
//!
//! *Left out*: a new leader has other files, and may have to send all of them. So a leader that has the choice
//! keeps the leadership until the receiver has caught up.

use std::collections::BTreeMap;

use crate::{
    checkpoint::job::CheckpointJob,
    model::types::{LogIndex, ReplicaId},
    replica::consensus::Consensus,
    turn::Context,
};

/// A voter that gets neither an entry nor a further round for so many ticks has caught up: its shard is idle.
const IDLE_TICKS: u64 = 200;

#[derive(Debug, Default)]
pub(crate) struct SnapshotRetention {
    receivers: BTreeMap<ReplicaId, ReceiverRetention>,
    /// The snapshot that this replica has installed, until it has caught up itself.
    installed: Option<LogIndex>,
    /// Ticks since it last received or loaded files.
    idle_ticks: u64,
    /// The pin that the checkpoint thread has.
    pinned: Option<LogIndex>,
}

/// The log and the files that a leader keeps for one receiver.
#[derive(Debug, Default)]
struct ReceiverRetention {
    log_above: Option<LogIndex>,
    files_up_to: Option<LogIndex>,
    ticks_left: u64,
}

impl SnapshotRetention {
    /// For a replica that starts, with the last install in its log.
    pub(super) fn new(installed: Option<LogIndex>) -> Self {
        Self { installed, ..Self::default() }
    }

    /// Keeps the log above an index for a replica. It is given up after so many ticks.
    pub(crate) fn keep_log_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        let needs = self.receivers.entry(replica).or_default();
        needs.log_above = Some(index);
        needs.ticks_left = ticks;
    }

    /// The same for the files up to a checkpoint.
    pub(crate) fn keep_files_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        let needs = self.receivers.entry(replica).or_default();
        needs.files_up_to = Some(index);
        needs.ticks_left = ticks;
    }

    pub(super) fn keep_installed(&mut self, index: LogIndex) {
        self.installed = Some(index);
        self.idle_ticks = 0;
    }

    /// Keeps no log for a replica whose snapshot did not arrive: the next will be of the newest checkpoint.
    pub(crate) fn release_log(&mut self, replica: ReplicaId) {
        self.receivers.entry(replica).and_modify(|needs| needs.log_above = None);
    }

    /// Keeps no log for the replicas that need entries which a checkpoint covers.
    pub(super) fn release_logs_below(&mut self, checkpoint: Option<LogIndex>) {
        for needs in self.receivers.values_mut() {
            let released = needs.log_above.take_if(|above| Some(*above) < checkpoint);
            point!(LogRelieved if released.is_some());
        }
    }

    /// Each tick: keeps nothing for replicas that have caught up or are gone, nor at a replica that does not lead.
    pub(crate) fn release_caught_up(&mut self, applied: Option<LogIndex>, consensus: &Consensus, cx: &mut Context<'_>) {
        self.receivers.retain(|replica, needs| {
            let Some(matched) = consensus.matched(*replica).filter(|_| consensus.leads()) else { return false };
            // The receiver needs no entry that it has acknowledged, so the kept log shrinks as it catches up.
            needs.log_above = needs.log_above.map(|above| above.max(matched));
            // A learner gets its vote when it has nearly caught up, and may need one more round before the move ends.
            Some(matched) < consensus.confirmed_checkpoint().max(needs.log_above)
                || !consensus.is_settled_voter(*replica)
        });

        // The receiver pins its snapshot's files too, since a further round sends only the deltas on top of them. An
        // idle shard sends no entry by which the replica could tell that it has caught up, so a timeout stands in.
        let has_caught_up = (applied > self.installed && consensus.has_caught_up()) || self.idle_ticks >= IDLE_TICKS;
        self.installed.take_if(|_| has_caught_up && consensus.is_settled_voter(consensus.id()));
        self.pin(consensus, cx);
    }

    /// Tells the checkpoint thread which files are needed, if that has changed.
    pub(crate) fn pin(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        let index = self.receivers.values().filter_map(|needs| needs.files_up_to).chain(self.installed).max();
        if std::mem::replace(&mut self.pinned, index) != index {
            cx.start_job(CheckpointJob::Pin { replica: consensus.id(), index });
        }
    }

    /// Whether nothing is kept.
    pub(super) fn is_empty(&self) -> bool {
        self.receivers.is_empty() && self.installed.is_none()
    }

    /// The index above which the log is kept.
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
