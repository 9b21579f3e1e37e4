//! Key counts. The core's [`parallel::Count`] decides which pages to request and sums the results.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::{TryFutureExt, TryStreamExt, future::BoxFuture, stream::FuturesUnordered};
use kv_core::{
    error::Error as CoreError,
    parallel,
    totals::{Grouping, Totals},
};

use super::OnProgress;
use crate::{
    api::{backend::Backend, operations::scan::read_page},
    model::{error::Result, keys::Keys, types::Consistency},
};

/// Maximum number of in-flight page requests per count. A new request is sent whenever one completes.
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// An operation that counts keys, created by [`Client::count`](crate::Client::count) or
/// [`Client::count_by`](crate::Client::count_by).
///
/// The keys are counted in pages of up to 4,096 keys or 512 KiB, with up to 16 page requests in flight. For the user's
/// rate limits, each page counts as one operation. Each key prefix in its response counts as the prefix's length plus
/// 128 bytes.
#[derive(Debug)]
#[must_use = "nothing is counted until it is awaited"]
pub struct Count<'a, T = Totals> {
    backend: Backend,
    keys: Keys,
    grouping: std::result::Result<Grouping, CoreError>,
    finish: fn(BTreeMap<Bytes, Totals>) -> T,
    consistency: Consistency,
    deadline: Option<Duration>,
    on_progress: OnProgress<'a>,
}

impl Count<'_> {
    pub(crate) fn whole(backend: Backend, keys: Keys) -> Self {
        Self::new(backend, keys, Ok(Grouping::default()), |groups| groups.into_values().next().unwrap_or_default())
    }
}

impl Count<'_, BTreeMap<Bytes, Totals>> {
    pub(crate) fn grouped(backend: Backend, prefix: &[u8], separator: &[u8]) -> Self {
        let grouping = match separator {
            [] => Err(CoreError::invalid("the separator is empty; name one, such as /")),
            _ => Grouping::new(prefix.len(), separator),
        };
        Self::new(backend, Keys::prefix(prefix), grouping, |groups| groups)
    }
}

impl<'a, T> Count<'a, T> {
    fn new(
        backend: Backend,
        keys: Keys,
        grouping: std::result::Result<Grouping, CoreError>,
        finish: fn(BTreeMap<Bytes, Totals>) -> T,
    ) -> Self {
        let consistency = backend.consistency();
        let on_progress = OnProgress::default();
        Self { backend, keys, grouping, finish, consistency, deadline: None, on_progress }
    }

    /// Sets the read consistency, which determines how stale the counted entries may be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the deadline for each page request. The count as a whole has no deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Sets a callback that is called after each page with the number of keys counted so far.
    pub fn on_progress(mut self, report: impl FnMut(u64) + Send + 'a) -> Self {
        self.on_progress = OnProgress(Box::new(report));
        self
    }

    async fn run(mut self) -> Result<T> {
        let (backend, prefix) = self.backend.unprefixed()?;
        let prefix_bytes = prefix.as_bytes().len();
        let range = prefix.full_range(self.keys.checked()?)?;
        let mut grouping = self.grouping?;
        grouping.prefix_bytes += prefix_bytes;

        let mut count = backend.with_map(self.deadline, |map| parallel::Count::new(&range, grouping, map)).await?;
        let mut pages = FuturesUnordered::new();
        loop {
            while pages.len() < CONCURRENT_REQUESTS_MAX
                && let Some(request) = count.next_request()
            {
                let page = read_page(&backend, request.clone(), self.consistency, self.deadline);
                pages.push(page.map_ok(|page| (request, page)));
            }
            let Some((request, page)) = pages.try_next().await? else { break };
            count.handle_page(request, page)?;
            (self.on_progress.0)(count.keys());
        }

        let relative = count.finish().into_iter().map(|(group, mut totals)| {
            totals.key_bytes = totals.key_bytes.saturating_sub(totals.keys.saturating_mul(prefix_bytes as u64));
            (prefix.strip(group), totals)
        });
        Ok((self.finish)(relative.collect()))
    }
}

impl<'a, T: 'a> IntoFuture for Count<'a, T> {
    type Output = Result<T>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
