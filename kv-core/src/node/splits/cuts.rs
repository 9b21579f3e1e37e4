//! Decides when the parent shard's leader proposes a split's cut, the log entry that hands the upper half to the child.
//!
//! After the cut, requests for the upper half wait while the latest changes are checkpointed and copied. To shorten
//! that wait, the leader only proposes the cut when a quorum of the advance copies has reached its newest checkpoint.
//! If the memtable is large by then, it takes another checkpoint and waits again. Each round finishes faster than the
//! last, and so leaves less data for the next.
//!
//! A prepared split blocks all moves of its shard, so the wait is bounded: by ten minutes while a quorum has no copy,
//! and by half a minute while the copies only have to catch up.

use std::collections::BTreeMap;

use super::{copies::SplitScope, reports::CopyReports};
use crate::{
    model::{
        command::Command,
        shard_map::{Members, Split},
        types::ShardId,
    },
    turn::io::{Notice, Output},
};

/// Number of ticks after which a step of a shard split is retried, in case its message or proposal was lost.
pub(super) const RETRY_TICKS: u64 = 10;
/// Maximum number of checkpoints that a leader takes before it proposes a split. These checkpoints reduce the data that
/// has to be copied to the child shard afterwards.
const CHECKPOINTS_BEFORE_CUT_MAX: u32 = 4;
/// Maximum number of ticks that a leader waits for the advance copies of a split to catch up.
const CATCH_UP_TICKS_MAX: u64 = 600;
/// A leader prefers to propose a split when the shard's memtable is small: at most the memtable size limit divided by
/// this number.
const SMALL_MEMTABLE_DIVISOR: usize = 32;
/// A leader waits for its memtable to be small before it proposes a split. This constant caps the size that counts as
/// small, in bytes. Without the cap, a larger memory budget would make requests wait longer during the split.
const SMALL_MEMTABLE_BYTES_MAX: usize = 512 * 1024;

/// The shard splits that this node is about to propose as the parent shard's leader, keyed by child shard.
#[derive(Debug, Default)]
pub(super) struct Cuts(BTreeMap<ShardId, PlannedCut>);

#[derive(Debug)]
struct PlannedCut {
    /// The tick at which the split became ready to be proposed.
    since: u64,
    /// The tick since which a quorum has had advance copies without interruption.
    copied_since: u64,
    /// Number of checkpoints requested since the split became ready to be proposed.
    checkpoints: u32,
    /// The tick at which to retry proposing the split, or 0 if it hasn't been proposed yet.
    next: u64,
}

impl Cuts {
    /// Proposes the log entry that makes a prepared split take effect, unless waiting briefly would leave less data to
    /// copy afterwards. `ticks` is the current tick count.
    pub(super) fn propose_when_due(
        &mut self,
        parent: ShardId,
        split: &Split,
        reports: &CopyReports,
        ticks: u64,
        scope: &mut SplitScope<'_>,
    ) {
        assert!(split.is_prepared(), "the meta shard may give up a split until a majority is ready");
        debug_assert!(scope.replicas.leading(parent).is_some(), "the parent's leader proposes the cut");
        let settings = scope.view.settings;
        let cut = self.0.entry(split.child).or_insert(PlannedCut {
            since: ticks,
            copied_since: ticks,
            checkpoints: 0,
            next: 0,
        });
        let Some(replica) = scope.replicas.get_mut(parent).filter(|_| ticks >= cut.next) else { return };

        // A node that restarted has to copy everything again, which takes longer the larger the shard is.
        if !reports.has_quorum(split) && ticks - cut.since < settings.stream_ticks_max {
            cut.copied_since = ticks;
            cut.checkpoints = 0;
            return;
        }

        // The wait is bounded, because under constant writes the copies may never catch up. Frequent checkpoints
        // make that more likely, so they shorten the wait.
        let wait_ticks = CATCH_UP_TICKS_MAX.min(settings.checkpoint_ticks / 2);
        let are_current = reports.has_quorum_at(replica.confirmed_index().unwrap_or_default(), split);
        if ticks - cut.copied_since < wait_ticks && cut.next == 0 {
            let is_copying = split.replicas.iter().any(|place| scope.lifecycle.is_copying(place.replica));
            if !are_current || is_copying || replica.is_checkpointing() {
                return;
            }
            let small_bytes = (settings.active_bytes_max / SMALL_MEMTABLE_DIVISOR).min(SMALL_MEMTABLE_BYTES_MAX);
            if replica.table_bytes() > small_bytes && cut.checkpoints < CHECKPOINTS_BEFORE_CUT_MAX {
                cut.checkpoints += 1;
                replica.request_checkpoint();
                return scope.replicas.touch(parent);
            }
        }

        if !are_current && cut.next == 0 {
            scope.outputs.push(Output::Notice(Notice::SplitWithoutCurrentCopies { shard: parent }));
        }

        // The proposal may be lost, so it is retried. A duplicate is harmless, because the parent's arc no longer
        // contains the cut position.
        cut.next = ticks + RETRY_TICKS;
        scope.replicas.queue(parent, Command::Split(Box::new(Split { ready: Vec::new(), ..split.clone() })));
    }

    /// Discards the planned proposals of splits that are no longer in the shard map.
    pub(super) fn remove_ended(&mut self, members: &Members) {
        self.0.retain(|child, _| members.is_splitting(*child));
    }
}
