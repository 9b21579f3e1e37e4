//! Loading the state from checkpoints and proving it, and losing it.
//!
//! Invariant: a replica applies and serves only verified bytes. After a start the checksums of stored indexes guard each
//! read, and the proof of the digest follows. After damage the load proves all files first.
//!
//! The checkpoint thread reads and proves; it answers by [`LoadedState`], or that no checkpoint is of use. The log
//! above the checkpoint is then applied to the state as if it had just been committed.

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

/// A state that can't be loaded for now is tried again after so many ticks, then twice as many each time.
const RETRY_TICKS_MIN: u64 = 20;
const RETRY_TICKS_MAX: u64 = 160;

/// The loads that the checkpoint thread does for one replica.
#[derive(Debug)]
pub(super) struct Loads {
    /// The last install in the log. A load switches its files, if that has not happened yet.
    install: Option<Install>,
    /// Loads that have not ended; only the last one counts.
    running: u32,
    /// All loads since the replica was opened.
    pub(super) begun: u64,
    /// Ticks until a load that was put off begins again.
    retry_in_ticks: Option<u64>,
    /// The length of the last such pause.
    backoff_ticks: u64,
}

impl Loads {
    pub(super) fn new(install: Option<Install>) -> Self {
        Self { install, running: 0, begun: 0, retry_in_ticks: None, backoff_ticks: 0 }
    }

    /// Whether no load runs or waits.
    pub(super) fn is_idle(&self) -> bool {
        self.running == 0 && self.retry_in_ticks.is_none()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running > 0
    }

    /// Counts a load that begins, and returns the install whose files it may have to switch.
    fn begin(&mut self) -> Option<Install> {
        self.running += 1;
        self.begun += 1;
        self.retry_in_ticks = None;
        self.install.clone()
    }

    /// Counts a load that has ended; true if no later one is under way.
    fn end(&mut self) -> bool {
        self.running = self.running.saturating_sub(1);
        self.running == 0
    }

    fn schedule_retry(&mut self) {
        self.backoff_ticks = (self.backoff_ticks * 2).clamp(RETRY_TICKS_MIN, RETRY_TICKS_MAX);
        self.retry_in_ticks = Some(self.backoff_ticks);
    }

    /// Counts a tick; true if a load that was put off is to begin.
    fn tick(&mut self) -> bool {
        let Some(ticks) = self.retry_in_ticks.take() else { return false };
        self.retry_in_ticks = (ticks > 1).then(|| ticks - 1);
        ticks <= 1
    }
}

/// The checkpoint thread's report on a replica's whole state.
#[derive(Debug)]
pub(crate) struct LoadedState {
    pub(crate) footer: Footer,
    pub(crate) checkpoints: Vec<(LogIndex, Digest)>,
    pub(crate) confirmed: Option<LogIndex>,
    pub(crate) sessions: Vec<(SessionId, bytes::Bytes)>,
    pub(crate) resident: Vec<(bytes::Bytes, bytes::Bytes)>,
}

/// The checkpoints on which a state that was just loaded stands.
pub(crate) struct LoadedCheckpoints {
    checkpoints: Vec<(LogIndex, Digest)>,
    confirmed: Option<LogIndex>,
    header: StateHeader,
}

impl LoadedCheckpoints {
    /// The index at which the state was loaded.
    pub(crate) fn index(&self) -> LogIndex {
        self.header.index
    }
}

impl Machine {
    /// Has the state loaded and proven.
    pub(crate) fn load(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        assert!(!consensus.awaits_install(), "files are switched only after the log has synced their install");
        let boundary = consensus.log().boundary();
        if boundary.index == LogIndex(0) {
            // A new replica: its first state comes with a snapshot.
            self.phase = Phase::Stateless;
            return;
        }
        self.phase = Phase::Loading;
        // The initial state stands for the log's beginning: it is of use while all of the log is here.
        let initial = self.initial.clone().filter(|header| header.index >= boundary.index);

        // The pin must reach the checkpoint thread before the load, so that no merge replaces files that a further
        // round builds on.
        self.retained.pin(consensus, cx);
        cx.start_job(CheckpointJob::Load {
            shard: self.shard,
            replica: self.replica,
            at_least: boundary.index,
            install: self.loads.begin(),
            initial,
        });
    }

    /// The state can't be trusted any more: it is loaded again, and the log applied to it.
    pub(crate) fn reload(&mut self, reason: String, consensus: &mut Consensus, cx: &mut Context<'_>) {
        point!(StateDistrusted);
        cx.notice(Notice::StateLost { shard: self.shard, reason });
        self.lose_state(consensus);
        // The files of an install are switched only after its block is synced: that is when the state is loaded.
        if !consensus.awaits_install() {
            self.load(consensus, cx);
        }
    }

    fn lose_state(&mut self, consensus: &mut Consensus) {
        self.phase = Phase::Loading;
        // The state that is loaded next may be an older checkpoint, if this one's files turn out damaged.
        consensus.lose_state();
        self.checkpointing.lose_state();
        self.marks.lose_state();
        assert!(consensus.confirmed_checkpoint().is_none(), "a replica without a state offers no snapshot");
    }

    /// A snapshot takes the place of the state. There is none until the snapshot's files are switched and proven.
    pub(crate) fn begin_install(&mut self, install: Install, consensus: &mut Consensus) {
        self.lose_state(consensus);
        self.retained.keep_installed(install.index);
        self.loads.install = Some(install);
    }

    /// Takes the state that the checkpoint thread has loaded and proven; `None` if a later load is under way.
    ///
    /// # Errors
    /// If the state does not fit the log.
    pub(crate) fn loaded(
        &mut self,
        loaded: LoadedState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<Option<LoadedCheckpoints>, Fault> {
        // A later load, for example that of a snapshot, may switch the files on which this state stands.
        let is_last = self.loads.end();
        point!(LoadOvertaken if !is_last);
        if !is_last || self.is_quarantined() {
            return Ok(None);
        }
        self.loads.backoff_ticks = 0;
        let LoadedState { footer, checkpoints, confirmed, sessions, resident } = loaded;

        // The log must go on from the checkpoint. Only synced entries are applied, so a checkpoint beyond the log's end
        // proves that the log is damaged. One before the log's beginning only leaves a gap, and a peer's state can
        // bridge that.
        let index = footer.header.index;
        if index > consensus.last_index() {
            return Err(Fault::BadLog("the checkpoint is ahead of the log: the log has lost entries"));
        }
        if index < consensus.log().boundary().index {
            return Err(Fault::NoCheckpoint("the checkpoint is behind the log's beginning".to_owned()));
        }
        // The state stands where its checkpoint does, however much is committed: it has yet to apply the rest.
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

    /// Takes the checkpoints of a state that was just loaded, and compares them with those of the other replicas.
    ///
    /// # Errors
    /// If a majority holds another state.
    pub(crate) fn adopt_loaded_checkpoints(
        &mut self,
        loaded: &LoadedCheckpoints,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let boundary = consensus.log().boundary().index;
        self.marks.restore_confirmed(loaded.confirmed);

        // The comparison of digests is in memory only, so a load rebuilds it. A checkpoint below the boundary is left
        // out: the log does not go on from it.
        for (index, digest) in loaded.checkpoints.iter().filter(|(index, _)| *index >= boundary) {
            if let Some(place) = boundary_of(*index, &loaded.header, consensus) {
                self.marks.add_checkpoint(place, *digest, consensus);
            }
        }
        if let Some(index) = loaded.confirmed {
            self.confirmation_persisted(index, consensus, cx);
        }

        // The others may have confirmed another digest while this replica was away.
        self.marks.report_loaded(consensus, cx);
        self.compare(consensus, cx)
    }

    /// The checkpoint thread found no checkpoint of use.
    ///
    /// # Errors
    /// Always, unless a later load is under way.
    pub(crate) fn load_failed(&mut self, reason: String) -> Result<(), Fault> {
        let is_last = self.loads.end();
        if is_last && !self.is_quarantined() { Err(Fault::NoCheckpoint(reason)) } else { Ok(()) }
    }

    /// The state must come from a peer.
    pub(crate) fn await_peer_state(&mut self, reason: String, cx: &mut Context<'_>) {
        point!(StateLost);
        self.phase = Phase::Stateless;
        self.receiver.request_state_on_next_tick();
        cx.notice(Notice::StateLost { shard: self.shard, reason });
    }

    /// A majority holds another state: this one must come from a peer, and its files are of no use.
    pub(crate) fn discard(&mut self, consensus: &mut Consensus) {
        self.lose_state(consensus);
        self.phase = Phase::Stateless;
        self.receiver.request_state_on_next_tick();
    }

    /// Has the replica's checkpoints deleted.
    pub(crate) fn delete_files(&self, cx: &mut Context<'_>) {
        cx.start_job(CheckpointJob::RemoveCheckpoints { replica: self.replica });
    }

    /// The state can't be loaded for now, since the disk has no room or the system no open files left.
    ///
    /// Invariant: that says nothing of what the files or the key index hold. They are loaded again after a while, and a
    /// peer is asked only for a state that is damaged here.
    pub(crate) fn load_deferred(&mut self) {
        if self.loads.end() {
            self.loads.schedule_retry();
        }
    }

    pub(super) fn retry_load(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        let is_time = self.loads.tick();
        // A snapshot may have been taken meanwhile. Its own load begins when its install is synced.
        if is_time && matches!(self.phase, Phase::Loading) && !consensus.awaits_install() {
            self.load(consensus, cx);
        }
    }
}

/// A state that comes from a peer.
impl Machine {
    /// Takes a peer's offer of a checkpoint.
    ///
    /// # Errors
    /// If the offer proves that this replica's log is not the group's.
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

    /// Each tick: requests again what a peer has not sent.
    pub(crate) fn tick_transfer(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.receiver.tick(&self.phase, consensus, cx);
    }

    /// The received files are verified.
    ///
    /// # Errors
    /// If the snapshot proves that this replica's log is not the group's.
    pub(crate) fn verified(
        &mut self,
        staging: StagingId,
        header: &StateHeader,
        consensus: &mut Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        // Without raft the log stays as it is, so no record has to be synced before the files are switched.
        if let Some(install) = self.receiver.verified(staging, header, &self.phase, consensus, cx)? {
            self.begin_install(install, consensus);
            self.load(consensus, cx);
        }
        Ok(())
    }

    /// The block with an install is synced: the files are switched, and loaded.
    pub(crate) fn install_synced(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.receiver.install_synced(cx);
        self.load(consensus, cx);
    }
}
