//! The wait of a founder that is not listed, for members of a cluster that exists already.
//!
//! Only founding members refuse an emptied founder, and all of those may be empty. But the members that joined later keep
//! greeting its address. The lowest member has its record before any other, so a cluster that greets it before that is
//! not the one being founded.

use crate::model::types::ClusterId;

/// Members call a lost peer at least twice a second, and may take several addresses in turn. Scripts use a new node at
/// once, so the wait must stay well within their first call's deadline.
const SINGLE_MEMBER_WAIT_MICROS: u64 = 1_500_000;
/// Several founders rarely lose all their disks, so they wait for one call only.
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
