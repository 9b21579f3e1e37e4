//! `--hold-level`: the node greets with the cluster's present level in place of its build's. A cluster rises only to the
//! lowest level of its members, so one such node holds all, whichever build leads.

use kv_core::{identity::check_level, level::Level, types::NodeId};
use tokio_util::sync::CancellationToken;

/// Whether the hold still lasts.
pub(crate) struct LevelHold {
    build: Level,
    released: CancellationToken,
}

impl LevelHold {
    pub(super) fn new(build: Level, holds: bool) -> Self {
        let hold = Self { build, released: CancellationToken::new() };
        if !holds {
            hold.release();
        }
        hold
    }

    pub(crate) fn holds(&self) -> bool {
        !self.released.is_cancelled()
    }

    /// The level with which the node greets, in a cluster of this one.
    pub(super) fn advertised_level(&self, present: Level) -> Level {
        if self.holds() { present.min(self.build) } else { self.build }
    }

    pub(crate) fn release(&self) {
        self.released.cancel();
    }

    /// Ends the hold if a peer's refusal shows that the level has risen while this node was away. It would otherwise
    /// never be let in again. Only the words tell that refusal from others. Returns whether it is one.
    pub(crate) fn release_if_level_rose(&self, own: NodeId, present: Level, words: &str) -> bool {
        let refusal = |needed| check_level(own, present, Level(needed)).err();
        let has_risen = (present.0..=self.build.0).filter_map(refusal).any(|refusal| refusal.to_string() == words);
        if has_risen && self.holds() {
            tracing::warn!("the cluster's level has risen while this node was away, so --hold-level has no effect");
            self.release();
        }
        has_risen
    }

    pub(crate) async fn until_released(&self) {
        self.released.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_missed_the_raise_gives_up_its_hold() {
        let hold = LevelHold::new(Level::NEWEST, true);
        let own = NodeId(2);
        let present = Level::MEMBERS;
        let refusal = |theirs, needed| check_level(own, theirs, needed).unwrap_err().to_string();
        hold.release_if_level_rose(own, present, &refusal(Level::FIRST, present));
        assert_eq!(hold.advertised_level(present), present);
        hold.release_if_level_rose(own, present, &refusal(present, Level::NEWEST));
        assert_eq!(hold.advertised_level(present), Level::NEWEST);
    }
}
