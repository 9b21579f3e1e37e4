//! The pages that a watch reads from a shard's records instead of its history: the initial listing, and catch-ups.

use crate::{
    model::{range::KeyRange, types::Revision},
    routing::{
        scan::{Found, PageRequest, Scan},
        watch::{Changes, ChangesRequest, Event, EventKind},
    },
    state::{ChangedKeys, ShardState, Tree},
    storage::disk::StoreError,
    turn::Context,
};

/// Maximum number of entries in one page of a watch's initial listing. A watch may have responses from several shards
/// in flight.
const LISTED_ENTRIES_MAX: usize = 256;
/// Maximum total size in bytes of the entries in one page of a watch's initial listing.
const LISTED_BYTES_MAX: usize = 128 * 1024;

/// Adds the next page of a watch's initial listing to `response`.
pub(super) fn add_existing(
    response: &mut Changes,
    request: &ChangesRequest,
    state: &ShardState,
    tree: &Tree<'_>,
    cx: &mut Context<'_>,
) -> Result<(), StoreError> {
    let scan = Scan { range: unlisted_range(request), reverse: false, keys_only: request.keys_only };
    let request = PageRequest {
        scan,
        arc: response.arc,
        count_max: LISTED_ENTRIES_MAX,
        bytes_max: LISTED_BYTES_MAX,
        entry_bytes_max: None,
        totals: None,
    };
    let (page, cost) = state.page(tree, &request, response.arc, state.time())?;
    cx.budget.take_scan_bytes(cost);
    let event = |Found { key, entry, .. }| Event {
        kind: EventKind::Exists,
        key,
        revision: entry.revision,
        place: entry.revision,
        value: entry.value,
    };
    response.listed = page.entries.into_iter().map(event).collect();
    response.unlisted = page.next;
    Ok(())
}

/// Adds the next page of the keys that changed after `since` to `response`. Returns false if the watch has to treat the
/// history as missing: the shard may have forgotten a delete, or keys changed and the watch doesn't allow a catch-up.
pub(super) fn add_changed(
    response: &mut Changes,
    request: &ChangesRequest,
    since: Revision,
    state: &ShardState,
    tree: &Tree<'_>,
    cx: &mut Context<'_>,
) -> Result<bool, StoreError> {
    // The horizon may rise between two pages, so check it for each.
    let range = &unlisted_range(request);
    if !state.header().can_catch_up(range, since) {
        return Ok(false);
    }
    let page =
        state.changed_page(tree, &ChangedKeys { range, arc: response.arc, since, keys_only: request.keys_only })?;
    cx.budget.take_scan_bytes(page.cost);

    // If no watched key changed, the watch has missed nothing, and continues without a catch-up.
    if request.unlisted.is_none() && request.since.is_none() && page.events.is_empty() && page.next.is_none() {
        point!(WatchResumedUnchanged);
        response.missed_after = None;
        return Ok(true);
    }

    point!(WatchCaughtUp if request.catch_up && !page.events.is_empty());
    response.listed = page.events;
    response.unlisted = page.next;
    Ok(request.catch_up)
}

/// Returns the watched keys that the listing has not reached yet.
fn unlisted_range(request: &ChangesRequest) -> KeyRange {
    request.range.clone().and(KeyRange { from: request.unlisted.clone().unwrap_or_default(), to: None })
}
