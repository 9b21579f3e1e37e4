//! The check for an existing cluster, which keeps `kv init` from creating a second one.
//!
//! Only other initial members can reject an initial member whose disk was wiped, and all of them may have been wiped
//! too. However, members that joined later keep sending handshakes to its address. So a node that has just started
//! waits for those before it accepts `kv init`.
//!
//! A *listed* node is one whose id is its position in an address list that all nodes share. It switches to joining if a
//! member rejects it. While it knows of an existing cluster, it confirms no binding, creates no bootstrap record, and
//! adopts only that cluster's record.
//!
//! Among nodes with fixed ids, only the lowest member acts on handshakes. It gets the bootstrap record before any other,
//! so a handshake that it receives earlier must come from a different cluster.

use crate::model::types::ClusterId;

/// How long a listed node waits for handshakes. A member can take up to four seconds to notice that its old connection
/// to the node is dead.
pub(super) const LISTED_WAIT_MICROS: u64 = 5_000_000;
/// How long the only initial member waits for handshakes. This allows for several connection attempts: members redial a
/// lost peer at least twice a second, and may cycle through several addresses.
pub(super) const SINGLE_MEMBER_WAIT_MICROS: u64 = 1_500_000;
/// How long one of several initial members waits for handshakes. It is rare for all of them to lose their disks, so the
/// wait covers only one connection attempt.
pub(super) const MULTI_MEMBER_WAIT_MICROS: u64 = 600_000;

#[derive(Clone, Debug, Default)]
pub(super) struct ExistingClusterCheck {
    pub(super) ticks_left: u64,
    /// The first cluster that the node learned of, from its configuration or from a handshake.
    pub(super) cluster: Option<ClusterId>,
}

impl ExistingClusterCheck {
    pub(super) fn new(cluster: Option<ClusterId>, wait_micros: u64, tick_micros: u64) -> Self {
        Self { ticks_left: wait_micros.div_ceil(tick_micros.max(1)), cluster }
    }

    /// Returns whether the wait is over, and the node knows of no cluster.
    pub(super) fn found_none(&self) -> bool {
        self.ticks_left == 0 && self.cluster.is_none()
    }
}
