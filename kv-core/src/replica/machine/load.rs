//! Loading the state from checkpoints and proving it, and losing it.
//!
//! Invariant: a replica applies and serves nothing before its state is proven. The key index is only a cache, which
//! base, deltas and log can rebuild. It must give the digest in the footer of the newest checkpoint, or it is made anew
//! from the files.
//!
//! The checkpoint thread reads and proves; it answers by [`LoadedState`], or that no checkpoint is of use. The log
//! above the checkpoint is then applied to the state as if it had just been decided.

use super::{Fault, Machine, Phase, clock::ShardClock, history::History};
use crate::{
    checkpoint::job::CheckpointJob,
    model::types::{Digest, LogIndex, SessionId},
    replica::consensus::Consensus,
    state::{
        ShardState,
        record::{Footer, StateHeader},
    },
    storage::{disk::StateStore, log::record::Install},
    turn::{Context, io::Notice},
};

/// The checkpoint thread's account of a replica's whole state.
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
    pub(super) checkpoints: Vec<(LogIndex, Digest)>,
    pub(super) confirmed: Option<LogIndex>,
    pub(super) header: StateHeader,
}

impl LoadedCheckpoints {
    /// The index at which the state was loaded.
    pub(crate) fn index(&self) -> LogIndex {
        self.header.index
    }
}

impl Machine {
    /// Has the state loaded and proven.
    pub(crate) fn load<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        let boundary = consensus.log().boundary();
        if boundary.index == LogIndex(0) {
            // A new replica: its first state comes with a snapshot.
            self.phase = Phase::Stateless;
            return;
        }
        self.phase = Phase::Loading;
        // The initial state stands for the log's beginning: it is of use while all of the log is here.
        let initial = self.initial.clone().filter(|header| header.index >= boundary.index);

        cx.start_job(CheckpointJob::Load {
            shard: self.shard,
            replica: self.replica,
            at_least: boundary.index,
            install: self.checkpointing.begin_load(),
            initial,
        });
    }

    /// The state can't be trusted any more: it is loaded again, and the log applied to it.
    pub(crate) fn reload<S: StateStore>(&mut self, reason: String, consensus: &mut Consensus, cx: &mut Context<'_, S>) {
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
        self.consistency.lose_state();
    }

    /// A snapshot takes the place of the state. There is none until the snapshot's files are switched and proven.
    pub(crate) fn begin_install(&mut self, install: Install, consensus: &mut Consensus) {
        self.lose_state(consensus);
        self.checkpointing.begin_install(install);
    }

    /// Takes the state that the checkpoint thread has loaded and proven; `None` if a later load is under way.
    ///
    /// # Errors
    /// If the state does not fit the log.
    pub(crate) fn loaded<S: StateStore>(
        &mut self,
        loaded: LoadedState,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) -> Result<Option<LoadedCheckpoints>, Fault> {
        let is_last = self.checkpointing.end_load();
        point!(LoadOvertaken if !is_last);
        if !is_last || self.is_quarantined() {
            return Ok(None);
        }
        self.checkpointing.load_succeeded();
        let LoadedState { footer, checkpoints, confirmed, sessions, resident } = loaded;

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
        self.note_checkpoint(&footer);
        self.checkpointing.begin_replay();
        let state = state.with_session_bounds(cx.settings.session_bounds).with_table_seed(self.table_seed);
        (self.clock, self.history) = (ShardClock::new(&state, cx.steady), History::new(&state));
        self.phase = Phase::Live(Box::new(state));
        cx.notice(Notice::Verified { shard: self.shard, index });
        Ok(Some(LoadedCheckpoints { checkpoints, confirmed, header: footer.header }))
    }

    /// The checkpoint thread found no checkpoint of use.
    ///
    /// # Errors
    /// Always, unless a later load is under way.
    pub(crate) fn load_failed(&mut self, reason: String) -> Result<(), Fault> {
        let is_last = self.checkpointing.end_load();
        if is_last && !self.is_quarantined() { Err(Fault::NoCheckpoint(reason)) } else { Ok(()) }
    }

    /// The state must come from a peer.
    pub(crate) fn await_peer_state<S: StateStore>(&mut self, reason: String, cx: &mut Context<'_, S>) {
        point!(StateLost);
        self.phase = Phase::Stateless;
        self.checkpointing.ask_at_once();
        cx.notice(Notice::StateLost { shard: self.shard, reason });
    }

    /// A majority holds another state: this one must come from a peer, and its files are of no use.
    pub(crate) fn discard(&mut self, consensus: &mut Consensus) {
        self.lose_state(consensus);
        self.phase = Phase::Stateless;
        self.checkpointing.ask_at_once();
    }

    /// Has the replica's checkpoints deleted.
    pub(crate) fn delete_files<S: StateStore>(&self, cx: &mut Context<'_, S>) {
        cx.start_job(CheckpointJob::Forget { replica: self.replica });
    }

    /// The state can't be loaded for now, since the disk has no room or the system no open files left.
    ///
    /// Invariant: that says nothing of what the files or the key index hold. They are loaded again after a while, and a
    /// peer is asked only for a state that is damaged here.
    pub(crate) fn load_put_off(&mut self) {
        if self.checkpointing.end_load() {
            self.checkpointing.put_load_off();
        }
    }

    pub(super) fn try_to_load_again<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        let is_time = self.checkpointing.is_time_to_load();
        if is_time && matches!(self.phase, Phase::Loading) && !consensus.awaits_install() {
            self.load(consensus, cx);
        }
    }
}
