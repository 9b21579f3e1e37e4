//! Chooses the moment at which the parent's leader proposes the cut.
//!
//! After the cut, callers of the upper half wait while the last changes are written to a checkpoint and copied. So the
//! leader first has a few checkpoints made. Each takes less time than the one before, and so leaves less for the next.

use std::collections::BTreeMap;

use super::copies::SplitScope;
use crate::model::{
    command::Command,
    shard_map::{Members, Split},
    types::ShardId,
};

/// Ticks after which a step of a split that may have been lost is taken again.
pub(super) const RETRY_TICKS: u64 = 10;
/// Most checkpoints that a leader has made so that little is left to copy after the cut.
const CHECKPOINTS_BEFORE_CUT_MAX: u32 = 4;
/// Little is left if the memtable has at most one part in so many of its bound.
const SMALL_MEMTABLE_DIVISOR: usize = 32;
/// And at most so many bytes, so that more memory does not make callers wait longer.
const SMALL_MEMTABLE_BYTES_MAX: usize = 512 * 1024;

/// The cuts that this node is about to propose, by their children.
#[derive(Debug, Default)]
pub(super) struct Cuts(BTreeMap<ShardId, PlannedCut>);

#[derive(Debug)]
struct PlannedCut {
    /// The tick since which it may be proposed.
    since: u64,
    /// Checkpoints that were requested since then.
    checkpoints: u32,
    /// The tick at which it is proposed again; 0 before the first time.
    next: u64,
}

impl Cuts {
    /// Proposes the cut of a prepared split, unless a short wait would leave less to copy. `ticks` is the present tick.
    pub(super) fn propose_when_due(&mut self, parent: ShardId, split: &Split, ticks: u64, scope: &mut SplitScope<'_>) {
        assert!(split.is_prepared(), "the meta shard may give up a split until a majority is ready");
        debug_assert!(scope.replicas.leading(parent).is_some(), "the parent's leader proposes the cut");
        let settings = scope.view.settings;
        let cut = self.0.entry(split.child).or_insert(PlannedCut { since: ticks, checkpoints: 0, next: 0 });
        let Some(replica) = scope.replicas.get_mut(parent).filter(|_| ticks >= cut.next) else { return };

        // The wait has a bound: under steady writes the memtable may never get small.
        if ticks - cut.since < settings.checkpoint_ticks / 2 && cut.next == 0 {
            let is_copying = split.replicas.iter().any(|place| scope.lifecycle.is_copying(place.replica));
            if is_copying || replica.is_checkpointing() {
                return;
            }
            let small_bytes = (settings.active_bytes_max / SMALL_MEMTABLE_DIVISOR).min(SMALL_MEMTABLE_BYTES_MAX);
            if replica.table_bytes() > small_bytes && cut.checkpoints < CHECKPOINTS_BEFORE_CUT_MAX {
                cut.checkpoints += 1;
                replica.request_checkpoint();
                return scope.replicas.touch(parent);
            }
        }

        // The proposal may be lost. A second one does no harm: the arc no longer has the position of the cut.
        cut.next = ticks + RETRY_TICKS;
        scope.replicas.queue(parent, Command::Split(Box::new(Split { ready: Vec::new(), ..split.clone() })));
    }

    /// Forgets the cuts of splits that are not on the map any more.
    pub(super) fn forget_ended(&mut self, members: &Members) {
        self.0.retain(|child, _| members.is_splitting(*child));
    }
}
