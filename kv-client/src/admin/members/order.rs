//! Builders of admin operations: set options first, then `.await`.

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
    api::{backend::TIMEOUT_MAX, operations::Call},
    model::error::Result,
};

/// Time between two looks at the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An admin operation; made by the methods of [`Admin`]. `.await` returns once the cluster has recorded it, and
/// [`Order::wait`] once it is carried out. To submit it again changes nothing.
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

    /// Sets the time within which the cluster must take the operation; by default that of the client's other calls.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Waits until the operation is carried out, but at most for this time. The operation stands if the time is too short.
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

/// An operation that removes nodes for good; made by [`Admin::remove`].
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

    /// Tells which nodes will get the replicas, and which shards will have fewer. Changes nothing.
    ///
    /// # Errors
    /// `Invalid` if a node is no member, or a shard would lose all its replicas.
    pub async fn forecast(&self) -> Result<Forecast> {
        let layout = self.order.admin.layout().await?;
        Forecast::new(&layout, &layout.members(&self.nodes)?)
    }

    /// Removes the nodes even if shards then survive fewer failures ([`Forecast::weakened`]). Otherwise such an operation is
    /// refused as `Invalid`.
    pub fn allow_fewer_replicas(mut self) -> Self {
        self.order.request = Request::Remove { nodes: self.nodes.clone(), allows_fewer: true };
        self
    }

    /// The same as [`Order::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.order = self.order.deadline(deadline);
        self
    }

    /// The same as [`Order::wait`]: waits until the nodes are no members any more.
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

/// An operation that is followed until it is carried out; made by [`Order::wait`].
///
/// `.await` returns how far it has come. If the time was too short, [`Progress::is_done`] is false, and the cluster goes
/// on with the operation. An operation that the cluster can't take yet is submitted again.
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
    /// Calls this closure with each look at the cluster, about twice a second.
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

        // A split with an unknown outcome is not submitted again, since the shard could be split twice.
        let (submitter, goal) = loop {
            let given = async {
                let submitter = self.order.submitter().await?;
                let goal = submitter.submit(&self.order.request).await?;
                Result::Ok((submitter, goal))
            };
            match given.await {
                Ok(given) => break given,
                Err(error) if error.is_transient() && has_time() && self.order.request.may_retry(&error) => {
                    on_progress(&Progress::not_taken(&error));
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
