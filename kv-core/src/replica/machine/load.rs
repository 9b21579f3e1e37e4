//! Loads and verifies a replica's state from its checkpoints, and handles the loss of that state.
//!
//! Invariant: a replica only applies and serves verified data. After a restart, the checksums in the stored indexes
//! protect each read, and the digest is verified afterwards. After corruption was detected, the load verifies all files
//! first.
//!
//! The checkpoint thread does the reading and verifying, and responds with either a [`LoadedState`] or an error if no
//! checkpoint is usable. The log entries after the checkpoint are then applied as if they had just been committed.

use super::{Fault, Machine, Phase, checkpoints::boundary_of, clock::ShardClock, history::History, offer::Offer};
use crate::{
    checkpoint::job::CheckpointJob,
    model::types::{Digest, LogIndex, SessionId},
    replica::consensus::Consensus,
    state::{
        ShardState,
        record::{Footer, StateHeader},
    },
    storage::log::record::{Install, StagingId},
    turn::{Context, io::Notice},
};

/// Initial retry delay in ticks for a state load that failed temporarily. The delay doubles on each failure, up to
/// `RETRY_TICKS_MAX`.
const RETRY_TICKS_MIN: u64 = 20;
const RETRY_TICKS_MAX: u64 = 160;

/// Tracks the state loads that the checkpoint thread runs for one replica.
#[derive(Debug)]
pub(super) struct Loads {
    /// The last Raft snapshot installation recorded in the WAL. Loading the state first moves that snapshot's files
    /// into place, if that hasn't happened yet.
    install: Option<Install>,
    /// Number of state loads in progress. Only the result of the most recently started load is used.
    running: u32,
    /// Total number of loads started since the replica was opened.
    pub(super) begun: u64,
    /// Number of ticks until a deferred load is retried, or `None` if no retry is scheduled.
    retry_in_ticks: Option<u64>,
    /// The most recent retry delay, in ticks.
    backoff_ticks: u64,
}

impl Loads {
    pub(super) fn new(install: Option<Install>) -> Self {
        Self { install, running: 0, begun: 0, retry_in_ticks: None, backoff_ticks: 0 }
    }

    /// Returns whether no load is running or waiting to be retried.
    pub(super) fn is_idle(&self) -> bool {
        self.running == 0 && self.retry_in_ticks.is_none()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running > 0
    }

    /// Records the start of a state load. Returns the last Raft snapshot installation, if any, because the load may
    /// first have to move that snapshot's files into place.
    fn begin(&mut self) -> Option<Install> {
        self.running += 1;
        self.begun += 1;
        self.retry_in_ticks = None;
        self.install.clone()
    }

    /// Records the end of a load. Returns `true` if no later load is in progress.
    fn end(&mut self) -> bool {
        self.running = self.running.saturating_sub(1);
        self.running == 0
    }

    fn schedule_retry(&mut self) {
        self.backoff_ticks = (self.backoff_ticks * 2).clamp(RETRY_TICKS_MIN, RETRY_TICKS_MAX);
        self.retry_in_ticks = Some(self.backoff_ticks);
    }

    /// Advances the retry timer. Returns `true` if a deferred load should be retried now.
    fn tick(&mut self) -> bool {
        let Some(ticks) = self.retry_in_ticks.take() else { return false };
        self.retry_in_ticks = (ticks > 1).then(|| ticks - 1);
        ticks <= 1
    }
}

/// The result of the checkpoint thread loading a replica's state from its checkpoint files.
#[derive(Debug)]
pub(crate) struct LoadedState {
    pub(crate) footer: Footer,
    pub(crate) checkpoints: Vec<(LogIndex, Digest)>,
    pub(crate) confirmed: Option<LogIndex>,
    pub(crate) sessions: Vec<(SessionId, bytes::Bytes)>,
    pub(crate) resident: Vec<(bytes::Bytes, bytes::Bytes)>,
}

/// The checkpoints that a newly loaded state is built from.
pub(crate) struct LoadedCheckpoints {
    checkpoints: Vec<(LogIndex, Digest)>,
    confirmed: Option<LogIndex>,
    header: StateHeader,
}

impl LoadedCheckpoints {
    /// Returns the log index at which the state was loaded.
    pub(crate) fn index(&self) -> LogIndex {
        self.header.index
    }
}

impl Machine {
    /// Starts loading and verifying the replica's state on the checkpoint thread.
    pub(crate) fn load(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        assert!(!consensus.awaits_install(), "files are switched only after the log has synced their install");
        let boundary = consensus.log().boundary();
        if boundary.index == LogIndex(0) {
            // This is a new replica, which gets its first state from a snapshot.
            self.phase = Phase::Stateless;
            return;
        }
        self.phase = Phase::Loading;
        // The initial state corresponds to the start of the log, so it is only usable while the log is untruncated.
        let initial = self.initial.clone().filter(|header| header.index >= boundary.index);

        // The pin must reach the checkpoint thread before the load, so that no compaction replaces files that the next
        // snapshot transfer round builds on.
        self.retained.pin(consensus, cx);
        cx.start_job(CheckpointJob::Load {
            shard: self.shard,
            replica: self.replica,
            at_least: boundary.index,
            install: self.loads.begin(),
            initial,
        });
    }

    /// Discards a state that can no longer be trusted, and reloads it from its checkpoints. The log is then replayed on
    /// top.
    pub(crate) fn reload(&mut self, reason: String, consensus: &mut Consensus, cx: &mut Context<'_>) {
        point!(StateDistrusted);
        cx.notice(Notice::StateLost { shard: self.shard, reason });
        self.lose_state(consensus);
        // A snapshot's files may only be switched in after its install record is synced, and the state is loaded at
        // that point.
        if !consensus.awaits_install() {
            self.load(consensus, cx);
        }
    }

    fn lose_state(&mut self, consensus: &mut Consensus) {
        self.phase = Phase::Loading;
        // The next load may fall back to an older checkpoint, if the current one's files turn out to be corrupt.
        consensus.lose_state();
        self.checkpointing.lose_state();
        self.marks.lose_state();
        assert!(consensus.confirmed_checkpoint().is_none(), "a replica without a state offers no snapshot");
    }

    /// Starts replacing the state machine's contents with a Raft snapshot. The state is unavailable until the
    /// snapshot's files are moved into place and verified.
    pub(crate) fn begin_install(&mut self, install: Install, consensus: &mut Consensus) {
        self.lose_state(consensus);
        self.retained.keep_installed(install.index);
        self.loads.install = Some(install);
    }

    /// Activates the state that the checkpoint thread loaded and verified. Returns `None` if a later load is in
    /// progress or the replica is out of service.
    ///
    /// # Errors
    /// Fails if the state is inconsistent with the Raft log.
    pub(crate) fn loaded(
        &mut self,
        loaded: LoadedState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<Option<LoadedCheckpoints>, Fault> {
        // A later load, for example of a snapshot, may replace the files that this state is built from.
        let is_last = self.loads.end();
        point!(LoadOvertaken if !is_last);
        if !is_last || self.is_quarantined() {
            return Ok(None);
        }
        self.loads.backoff_ticks = 0;
        let LoadedState { footer, checkpoints, confirmed, sessions, resident } = loaded;

        // The log must continue from the checkpoint. Only synced entries are applied, so a checkpoint beyond the end of
        // the log means that the log is corrupt. A checkpoint before the start of the log only leaves a gap, which a
        // peer's state can fill.
        let index = footer.header.index;
        if index > consensus.last_index() {
            return Err(Fault::BadLog("the checkpoint is ahead of the log: the log has lost entries"));
        }
        if index < consensus.log().boundary().index {
            return Err(Fault::NoCheckpoint("the checkpoint is behind the log's beginning".to_owned()));
        }
        // The state starts at its checkpoint's index, regardless of the commit index, and still has to apply the
        // remaining entries.
        let state = ShardState::from_header(footer.header.clone(), sessions, resident);
        let state = state.map_err(|error| Fault::NoCheckpoint(error.to_string()))?;

        self.record_checkpoint(&footer);
        self.checkpointing.begin_replay();
        let state = state.with_session_bounds(cx.settings.session_bounds).with_table_seed(self.table_seed);
        self.clock = ShardClock::new(&state, cx.steady);
        self.history = History::new(&state);
        self.phase = Phase::Live(Box::new(state));
        cx.notice(Notice::Verified { shard: self.shard, index });
        Ok(Some(LoadedCheckpoints { checkpoints, confirmed, header: footer.header }))
    }

    /// Registers the checkpoints of a newly loaded state, and compares their digests with those of the other replicas.
    ///
    /// # Errors
    /// Fails if a quorum of the voters has a different state than this replica.
    pub(crate) fn adopt_loaded_checkpoints(
        &mut self,
        loaded: &LoadedCheckpoints,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let boundary = consensus.log().boundary().index;
        self.marks.restore_confirmed(loaded.confirmed);

        // The digest comparison state is only kept in memory, so rebuild it. Skip checkpoints before the log's
        // truncation point, because the log doesn't continue from them.
        for (index, digest) in loaded.checkpoints.iter().filter(|(index, _)| *index >= boundary) {
            if let Some(place) = boundary_of(*index, &loaded.header, consensus) {
                self.marks.add_checkpoint(place, *digest, consensus);
            }
        }
        if let Some(index) = loaded.confirmed {
            self.confirmation_persisted(index, consensus, cx);
        }

        // The other replicas may have confirmed a different digest while this one was down.
        self.marks.report_loaded(consensus, cx);
        self.compare(consensus, cx)
    }

    /// Handles a load in which the checkpoint thread found no usable checkpoint.
    ///
    /// # Errors
    /// Always fails, unless a later load is in progress or the replica is out of service.
    pub(crate) fn load_failed(&mut self, reason: String) -> Result<(), Fault> {
        let is_last = self.loads.end();
        if is_last && !self.is_quarantined() { Err(Fault::NoCheckpoint(reason)) } else { Ok(()) }
    }

    /// Marks the replica's state as lost, and schedules a request for a peer's checkpoint to replace it.
    pub(crate) fn await_peer_state(&mut self, reason: String, cx: &mut Context<'_>) {
        point!(StateLost);
        self.phase = Phase::Stateless;
        self.receiver.request_state_on_next_tick();
        cx.notice(Notice::StateLost { shard: self.shard, reason });
    }

    /// Discards the state and schedules a request for one from a peer, because a quorum has a different state. The
    /// local checkpoint files are unusable.
    pub(crate) fn discard(&mut self, consensus: &mut Consensus) {
        self.lose_state(consensus);
        self.phase = Phase::Stateless;
        self.receiver.request_state_on_next_tick();
    }

    /// Starts a job that deletes the replica's checkpoint files.
    pub(crate) fn delete_files(&self, cx: &mut Context<'_>) {
        cx.start_job(CheckpointJob::RemoveCheckpoints { replica: self.replica });
    }

    /// Schedules a retry of a state load that failed temporarily, because the disk is full or the system is out of file
    /// descriptors.
    ///
    /// Invariant: a temporary failure doesn't indicate that the checkpoint files or the key index are corrupt. The load
    /// is retried after a backoff, and a peer's checkpoint is only requested if the local data is corrupt.
    pub(crate) fn load_deferred(&mut self) {
        if self.loads.end() {
            self.loads.schedule_retry();
        }
    }

    pub(super) fn retry_load(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        let is_time = self.loads.tick();
        // A snapshot may have been accepted in the meantime. It starts its own load once its install record is synced.
        if is_time && matches!(self.phase, Phase::Loading) && !consensus.awaits_install() {
            self.load(consensus, cx);
        }
    }
}

/// Receiving a checkpoint from a peer to replace the replica's state.
impl Machine {
    /// Handles a peer's offer of a checkpoint.
    ///
    /// # Errors
    /// Fails if the offer shows that this replica's log has diverged from the group's.
    pub(crate) fn handle_offer(
        &mut self,
        offer: Offer,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        if self.is_quarantined() {
            return Ok(());
        }
        self.receiver.handle_offer(offer, &self.phase, &self.loads, consensus, cx)
    }

    /// Retries any unanswered request for a peer's checkpoint or for a piece of its files, and times out a stalled
    /// transfer. Called on every tick.
    pub(crate) fn tick_transfer(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.receiver.tick(&self.phase, consensus, cx);
    }

    /// Continues installing a peer's checkpoint after its received files were verified.
    ///
    /// # Errors
    /// Fails if the snapshot shows that this replica's log has diverged from the group's.
    pub(crate) fn verified(
        &mut self,
        staging: StagingId,
        header: &StateHeader,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        // A state that bypasses Raft leaves the log unchanged, so no WAL record has to be synced before the files are
        // switched.
        if let Some(install) = self.receiver.verified(staging, header, &self.phase, consensus, cx)? {
            self.begin_install(install, consensus);
            self.load(consensus, cx);
        }
        Ok(())
    }

    /// Switches to a snapshot's files and loads them, once its install record is synced to the WAL.
    pub(crate) fn install_synced(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.receiver.install_synced(cx);
        self.load(consensus, cx);
    }
}
