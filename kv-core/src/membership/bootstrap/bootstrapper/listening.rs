//! The check for an existing cluster that an initial member performs before bootstrapping, unless it is a listed node.
//!
//! Only other initial members can reject an initial member whose disk was wiped, and all of them may have been wiped
//! too. However, members that joined later keep sending handshakes to its address. The member with the lowest id gets
//! the bootstrap record before any other, so a handshake that it receives before then must come from a different
//! cluster than the one being bootstrapped.

use crate::model::types::ClusterId;

/// How long a node waits for handshakes from an existing cluster before it bootstraps a single-node cluster.
///
/// The wait must allow for several connection attempts: members redial a lost peer at least twice a second, and may
/// cycle through several addresses. It must also be well below a request timeout, because scripts send requests as soon
/// as they have started a node.
const SINGLE_MEMBER_WAIT_MICROS: u64 = 1_500_000;
/// How long a node waits for handshakes from an existing cluster before it bootstraps a multi-node cluster. It is rare
/// for all initial members to lose their disks, so the wait covers only one connection attempt.
const MULTI_MEMBER_WAIT_MICROS: u64 = 600_000;

#[derive(Clone, Debug)]
pub(super) struct ExistingClusterCheck {
    pub(super) ticks_left: u64,
    pub(super) contacted_by: Option<ClusterId>,
}

impl ExistingClusterCheck {
    pub(super) fn new(initial_members: usize, tick_micros: u64) -> Self {
        let micros = if initial_members == 1 { SINGLE_MEMBER_WAIT_MICROS } else { MULTI_MEMBER_WAIT_MICROS };
        Self { ticks_left: micros.div_ceil(tick_micros.max(1)), contacted_by: None }
    }
}
