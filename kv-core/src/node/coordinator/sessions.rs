//! Sessions that the node opens on behalf of clients that send transactions without one.
//!
//! The primary shard records a commit decision as the outcome of a sequence number in a session, so every cross-shard
//! transaction needs a session. The node keeps one in each shard for which it has coordinated a transaction that had
//! none.

use std::collections::BTreeMap;

use crate::{
    model::{
        command::SessionStamp,
        error::Error,
        types::{SessionId, ShardId, UserId},
    },
    routing::router::Window,
    state::ShardState,
    turn::{io::Answer, settings::Settings},
};

/// The node's internal session in each shard, for transactions that have no client session. An entry is `None` while
/// the session is being opened.
#[derive(Default)]
pub(super) struct OwnSessions(BTreeMap<ShardId, Option<(SessionId, Window)>>);

/// The reason why a transaction can't be assigned a session sequence number yet.
pub(super) enum NoSequence {
    /// The session already has the maximum number of outstanding sequence numbers that the shard tracks.
    WindowFull,
    /// The node's session in the shard is still being opened.
    Opening,
    /// The node has no session in the shard, or the shard dropped it. The caller must submit a request to open one.
    MustOpen,
}

impl OwnSessions {
    /// Allocates the next sequence number in the node's session for `shard`. `state` is used to check that the shard
    /// still has the session.
    pub(super) fn take(&mut self, shard: ShardId, state: Option<&ShardState>) -> Result<SessionStamp, NoSequence> {
        match self.0.get_mut(&shard) {
            Some(Some((session, window))) if state.is_some_and(|state| state.session(*session).is_some()) => {
                let sequence = window.take().ok_or(NoSequence::WindowFull)?;
                assert!(window.floor() <= sequence, "the floor does not pass an open sequence");
                Ok(SessionStamp { session: *session, sequence, floor: window.floor(), user: UserId::NODE })
            }
            Some(None) => Err(NoSequence::Opening),
            _ => {
                self.0.insert(shard, None);
                Err(NoSequence::MustOpen)
            }
        }
    }

    /// Marks the session sequence number in `stamp` as complete, which allows the shard to discard the outcome stored
    /// for that number.
    pub(super) fn close(&mut self, shard: ShardId, stamp: SessionStamp) {
        // The shard may have dropped the attempt's session in the meantime, and its sequence number is meaningless in
        // the new session.
        if let Some(Some((session, window))) = self.0.get_mut(&shard)
            && *session == stamp.session
        {
            window.close(stamp.sequence);
        }
    }

    /// Records the result of the request to open the node's session in `shard`.
    pub(super) fn opened(&mut self, shard: ShardId, result: &Result<Answer, Error>, settings: &Settings) {
        let before = self.0.remove(&shard);
        debug_assert!(matches!(before, Some(None)), "the node opens one session at a time in a shard");
        if let Ok(Answer::SessionOpened(session)) = result {
            self.0.insert(shard, Some((*session, Window::of(settings.session_bounds.open_max))));
        }
    }
}
