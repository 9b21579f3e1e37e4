//! Implements `--hold-level`: the node advertises the cluster's current feature level instead of its build's level. A
//! cluster only rises to the lowest level among its members, so a single such node holds back the whole cluster,
//! regardless of which build is the leader.

use kv_core::level::Level;
use tokio_util::sync::CancellationToken;

/// Tracks whether this node is still holding back the cluster's feature level because of `--hold-level`.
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

    /// Returns the feature level to advertise in handshakes. This is the build's highest level, but while
    /// `--hold-level` is in effect it is capped at `present`, the cluster's current level.
    pub(super) fn advertised_level(&self, present: Level) -> Level {
        if self.holds() { present.min(self.build) } else { self.build }
    }

    pub(crate) fn release(&self) {
        self.released.cancel();
    }

    /// Stops applying `--hold-level` if the cluster's feature level rose while this node was offline. A node that kept
    /// advertising the old level could never reconnect.
    ///
    /// `needed` is the level that a peer asked for when it rejected this node's handshake. Returns whether the level
    /// rose to one that this build supports.
    pub(crate) fn release_if_level_rose(&self, present: Level, needed: Level) -> bool {
        let has_risen = present < needed && needed <= self.build;
        if has_risen && self.holds() {
            tracing::warn!("the cluster's level was raised while this node was away, so --hold-level has no effect");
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
    fn a_node_that_missed_the_level_raise_releases_its_hold() {
        let hold = LevelHold::new(Level::NEWEST, true);
        let present = Level::MEMBERS;
        hold.release_if_level_rose(present, present);
        assert_eq!(hold.advertised_level(present), present);
        hold.release_if_level_rose(present, Level::NEWEST);
        assert_eq!(hold.advertised_level(present), Level::NEWEST);
    }
}
