//! Builders for admin operations. Set any options first, then `.await` the builder.

use std::{fmt, future::IntoFuture, pin::Pin, time::Duration};

use kv_core::types::NodeId;
use tokio::time::Instant;

use super::{
    forecast::Forecast,
    progress::{Progress, ProgressTracker},
    submit::{Request, Submitter},
};
use crate::{
    admin::{handle::Admin, status::fetch_cluster_detail},
    api::operations::Call,
    model::{error::Result, types::TIMEOUT_MAX},
};

/// Interval at which the cluster is polled while waiting for an admin operation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An admin operation, created by the methods of [`Admin`]. Awaiting it submits the operation, and returns once the
/// cluster has recorded it. Use [`Order::wait`] to wait for completion instead.
///
/// Operations are idempotent, except for splits: resubmitting a split that has finished splits the shard again.
///
/// An operation that fails with an [unknown outcome](crate::Outcome::Unknown) may still take effect, even after a later
/// one. Check [`Admin::layout`], and resubmit the operation if it is missing.
#[derive(Clone, Debug)]
#[must_use = "nothing is submitted until it is awaited"]
pub struct Order {
    admin: Admin,
    request: Request,
    deadline: Option<Duration>,
}

impl Order {
    pub(crate) fn new(admin: &Admin, request: Request) -> Self {
        Self { admin: admin.clone(), request, deadline: None }
    }

    /// Sets the timeout for the cluster to accept the operation. Defaults to the client's deadline for other calls. An
    /// attempt that is sent just before the timeout gets another second to finish.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Waits up to `time` for the operation to complete. The operation is not cancelled if the wait times out.
    pub fn wait(self, time: Duration) -> Wait<'static> {
        Wait { order: self, time, on_progress: None }
    }

    async fn submitter(&self) -> Result<Submitter<'_>> {
        let timeout = self.deadline.unwrap_or(self.admin.backend.deadline()).min(TIMEOUT_MAX);
        Ok(Submitter { cluster: self.admin.backend.cluster(Instant::now() + timeout).await?, timeout })
    }
}

impl IntoFuture for Order {
    type Output = Result<()>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.submitter().await?.submit(&self.request).await.map(drop) })
    }
}

/// An admin operation that permanently removes nodes, created by [`Admin::remove`].
#[derive(Clone, Debug)]
#[must_use = "nothing is submitted until it is awaited"]
pub struct Removal {
    order: Order,
    nodes: Vec<NodeId>,
}

impl Removal {
    pub(crate) fn new(admin: &Admin, nodes: Vec<NodeId>) -> Self {
        let what = Request::Remove { nodes: nodes.clone(), allows_fewer: false };
        Self { order: Order::new(admin, what), nodes }
    }

    /// Predicts which nodes will receive the removed nodes' replicas, and which shards will be left with fewer
    /// replicas. This doesn't change the cluster.
    ///
    /// # Errors
    /// Fails with `Invalid` if a node is not a member, or if a shard would lose all its replicas.
    pub async fn forecast(&self) -> Result<Forecast> {
        let layout = self.order.admin.layout().await?;
        Forecast::new(&layout, &layout.members(&self.nodes)?)
    }

    /// Allows the removal even if some shards will tolerate fewer failures afterwards (see [`Forecast::weakened`]). By
    /// default, such a removal is rejected with `Invalid`.
    pub fn allow_fewer_replicas(mut self) -> Self {
        self.order.request = Request::Remove { nodes: self.nodes.clone(), allows_fewer: true };
        self
    }

    /// Sets the timeout for the cluster to accept the removal. See [`Order::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.order = self.order.deadline(deadline);
        self
    }

    /// Waits up to `time` for the nodes to leave the cluster. See [`Order::wait`].
    pub fn wait(self, time: Duration) -> Wait<'static> {
        self.order.wait(time)
    }
}

impl IntoFuture for Removal {
    type Output = Result<()>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.order.into_future()
    }
}

/// Submits an admin operation and waits for it to complete. Created by [`Order::wait`].
///
/// Awaiting it returns the operation's progress. If the wait times out, [`Progress::is_done`] is false and the cluster
/// continues the operation. If the cluster can't accept the operation yet, the submission is retried.
#[must_use = "nothing is submitted until it is awaited"]
pub struct Wait<'a> {
    order: Order,
    time: Duration,
    on_progress: Option<ProgressCallback<'a>>,
}

type ProgressCallback<'a> = Box<dyn FnMut(&Progress) + Send + 'a>;

impl fmt::Debug for Wait<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wait").field("order", &self.order).field("time", &self.time).finish_non_exhaustive()
    }
}

impl Wait<'_> {
    /// Sets a callback that receives the operation's progress each time the cluster is polled, about twice a second.
    pub fn on_progress<'a>(self, on_progress: impl FnMut(&Progress) + Send + 'a) -> Wait<'a> {
        Wait { order: self.order, time: self.time, on_progress: Some(Box::new(on_progress)) }
    }

    async fn run(mut self) -> Result<Progress> {
        let began = Instant::now();
        let has_time = || began.elapsed() + POLL_INTERVAL <= self.time;
        let mut on_progress = |progress: &Progress| {
            if let Some(on_progress) = &mut self.on_progress {
                on_progress(progress);
            }
        };

        // An operation whose outcome is unknown is not resubmitted. A shard could be split twice, or the first attempt
        // could arrive after this call has succeeded, and override a later operation.
        let (submitter, goal) = loop {
            let given = async {
                let submitter = self.order.submitter().await?;
                let goal = submitter.submit(&self.order.request).await?;
                Result::Ok((submitter, goal))
            };
            match given.await {
                Ok(given) => break given,
                Err(error) if error.is_retryable() && has_time() => {
                    on_progress(&Progress::not_accepted(&error));
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        let mut tracker = ProgressTracker::new(goal);
        loop {
            let progress = tracker.check(&fetch_cluster_detail(submitter.cluster).await?.layout)?;
            on_progress(&progress);
            if progress.is_done() || !has_time() {
                return Ok(progress);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl<'a> IntoFuture for Wait<'a> {
    type Output = Result<Progress>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
