//! The node's own sessions, for transactions whose callers have none.
//!
//! The primary shard records a decision as the outcome of a sequence in a session. So every transaction over shards
//! needs one, and the node keeps one in each shard in which it has coordinated for such a caller.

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

/// The node's session in each shard; `None` while it is being opened.
#[derive(Default)]
pub(super) struct OwnSessions(BTreeMap<ShardId, Option<(SessionId, Window)>>);

/// The reason why a transaction has to wait for its sequence.
pub(super) enum NoSequence {
    /// The session has as many open sequences as the shard remembers.
    WindowFull,
    /// The session is being opened.
    Opening,
    /// The shard has no session of this node's, or has dropped it. The caller must have one opened.
    MustOpen,
}

impl OwnSessions {
    /// Takes the next sequence of the node's session in a shard with this state.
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

    /// The attempt with this sequence has ended, so the shard may forget its outcome.
    pub(super) fn close(&mut self, shard: ShardId, stamp: SessionStamp) {
        // The shard may have dropped the attempt's session meanwhile, and its sequence means nothing in the new one.
        if let Some(Some((session, window))) = self.0.get_mut(&shard)
            && *session == stamp.session
        {
            window.close(stamp.sequence);
        }
    }

    /// The replica has answered the request for a session.
    pub(super) fn opened(&mut self, shard: ShardId, result: &Result<Answer, Error>, settings: &Settings) {
        let before = self.0.remove(&shard);
        debug_assert!(matches!(before, Some(None)), "the node opens one session at a time in a shard");
        if let Ok(Answer::SessionOpened(session)) = result {
            self.0.insert(shard, Some((*session, Window::of(settings.session_bounds.open_max))));
        }
    }
}
