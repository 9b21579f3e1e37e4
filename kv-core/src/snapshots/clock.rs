//! A replica's estimate of its shard's time, by which keys with deadlines become due.
//!
//! Every replica counts on from the newest entry that brings a time, by its node's steady clock. A leader writes its estimate
//! into each entry that needs one. So the time goes on over elections, and stands still while all replicas are down.
//!
//! Invariant: no key goes early. A follower begins to count when it applies an entry, which is after its leader made it. A
//! leader writes no time before it has applied all entries of earlier terms.

use super::{Phase, Snapshots};
use crate::{
    disk::{StateStore, StoreError},
    state::Tree,
    turn::Context,
    types::{Key, LogTime, Time},
};

/// The shard's time at a moment of the node's steady clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardClock {
    time: LogTime,
    at: Time,
}

impl ShardClock {
    pub(super) fn new(time: LogTime, steady: Time) -> Self {
        Self { time, at: steady }
    }

    fn now(self, steady: Time) -> LogTime {
        LogTime(self.time.0.saturating_add(steady.micros_since(self.at)).max(1))
    }

    /// An entry has brought a time. Its own leader keeps counting, or it would lose the time that each entry takes.
    pub(super) fn hear(&mut self, time: LogTime, is_own: bool, steady: Time) {
        if !is_own || self.now(steady) < time {
            *self = Self::new(time, steady);
        }
    }
}

impl Snapshots {
    /// The shard's time now, by this replica's estimate.
    pub(crate) fn time<S: StateStore>(&self, cx: &Context<'_, S>) -> LogTime {
        self.clock.now(cx.steady)
    }

    /// The first keys that are due now.
    pub(crate) fn due<S: StateStore>(&mut self, cx: &Context<'_, S>) -> Result<Vec<(LogTime, Key)>, StoreError> {
        let now = self.time(cx);
        let Phase::Live(state) = &mut self.phase else { return Ok(Vec::new()) };
        state.due(&Tree::new(cx.store, self.replica), now)
    }
}
