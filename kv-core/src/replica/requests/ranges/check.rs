//! Compares the ranges that a `Prepare` step has locked with the transaction's requirements. The step's response is
//! held back until then.
//!
//! A locked range can't change, so the comparison may take several event loop turns, and needs no leadership
//! confirmation. It reads stored entries, which don't include the transaction's own pending writes.
//!
//! Invariant: a page only counts if it comes from a state in which the transaction holds the range's lock. Lock recovery
//! therefore also ends a comparison that takes too long.

use bytes::Bytes;

use crate::{
    model::{
        command::{
            RangeDigest, RangeRequirement,
            two_phase::{AbortReason, GrantedLock, Prepare, StepAnswer, TransactionId},
        },
        error::{Error, ErrorKind},
        range::KeyRange,
    },
    routing::scan::{PAGE_BYTES_MAX, PageRequest, Scan},
    state::{ShardState, Tree, memtable::tables::RECORD_COST_BYTES},
    storage::disk::StoreError,
    turn::{Context, io::Answer},
};

/// A range requirement that didn't hold while its transaction had the range locked.
pub(in crate::replica::requests) type UnmetRange = (TransactionId, RangeRequirement);

/// The progress of comparing the ranges of one `Prepare` step.
#[derive(Clone, Debug)]
pub(in crate::replica::requests) struct RangeCheck {
    owner: TransactionId,
    ranges: Vec<RangeRequirement>,
    granted: Vec<GrantedLock>,
    /// The index of the range that is being read.
    index: usize,
    /// Where the next page of that range starts, unless it is the first page.
    cursor: Option<Bytes>,
    /// The entries of that range before `cursor`.
    seen: RangeDigest,
}

impl RangeCheck {
    pub(in crate::replica::requests) fn new(prepare: &Prepare, granted: Vec<GrantedLock>) -> Self {
        let ranges = prepare.part.ranges.clone();
        Self { owner: prepare.owner, ranges, granted, index: 0, cursor: None, seen: RangeDigest::default() }
    }

    /// Reads one page, and returns the response to the step if that completes the comparison. Adds a failed requirement
    /// to `unmet`.
    pub(super) fn advance(
        &mut self,
        state: &ShardState,
        tree: &Tree<'_>,
        unmet: &mut Vec<UnmetRange>,
        cx: &mut Context<'_>,
    ) -> Result<Option<Result<Answer, Error>>, StoreError> {
        let respond = |answer| Ok(Some(Ok(Answer::Stepped(Box::new(answer)))));
        let required = &self.ranges[self.index];
        if !state.owns(&required.from) {
            return Ok(Some(Err(Error::unknown(ErrorKind::StaleEpoch, "a split has moved a locked range"))));
        }
        if !state.is_locked_by(&required.from, &self.owner) {
            return respond(StepAnswer::NotGranted(AbortReason::Aborted));
        }

        let range = required.range();
        let request = PageRequest {
            arc: range.arc(),
            scan: Scan {
                range: KeyRange { from: self.cursor.clone().unwrap_or(range.from), ..range },
                reverse: false,
                keys_only: true,
            },
            // One more entry than required is enough to find a difference.
            count_max: required.digest.count() + 1 - self.seen.count(),
            bytes_max: PAGE_BYTES_MAX,
            entry_bytes_max: None,
            totals: None,
        };
        let (page, cost) = state.page(tree, &request, request.arc, state.time())?;
        cx.budget.take_scan_bytes(cost + RECORD_COST_BYTES);
        page.entries.iter().for_each(|found| self.seen.add(found.entry.revision));

        self.cursor = page.next.filter(|_| self.seen.count() <= required.digest.count());
        if self.cursor.is_some() {
            return Ok(None);
        }
        if std::mem::take(&mut self.seen) != required.digest {
            point!(RangeChanged);
            unmet.push((self.owner, required.clone()));
            return respond(StepAnswer::RangeChanged(self.index, std::mem::take(&mut self.granted)));
        }
        self.index += 1;
        if self.index < self.ranges.len() {
            return Ok(None);
        }
        respond(StepAnswer::Granted(std::mem::take(&mut self.granted)))
    }
}
