//! Python bindings for consumer groups and consumers.
//!
//! Invariant: a delivery that never reaches the application is released, so it doesn't use up one of the message's
//! attempts.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, TryStreamExt};
use kv_client::topics::{self, Claims, DeliveryId, Group, Verdict};
use pyo3::{prelude::*, types::PyList};
use tokio::sync::Mutex;

use crate::{
    arguments::{BuilderExt, Text, Time, Unsigned, items_of},
    client::Client,
    connection::{Connection, Lifeline, StopSignal},
    deliveries::{Delivery, Failure, nack_of, verdict_of},
    errors::{Error, Result},
    results::message,
    runtime::{ProcessLocal, StopReason},
    stream::{Item, Stream, with_timeout},
    topics::start_of,
    waiter::Call,
};

/// A topic name and the name of one of that topic's consumer groups.
type TopicAndGroup = (Text, Text);

fn group_of(client: &Client, (topic, group): TopicAndGroup) -> Result<Group> {
    Ok(client.topic(topic)?.group(group.0))
}

#[pyfunction]
pub(crate) fn add_group(client: &Client, names: TopicAndGroup) -> Result<Call> {
    let group = group_of(client, names)?;
    Ok(Call::new(async move { Ok(group.add().await?) }))
}

#[pyfunction]
pub(crate) fn remove_group(client: &Client, names: TopicAndGroup) -> Result<Call> {
    let group = group_of(client, names)?;
    Ok(Call::new(async move { Ok(group.remove().await?) }))
}

#[pyfunction]
pub(crate) fn rewind(client: &Client, names: TopicAndGroup, start: &Bound<'_, PyAny>) -> PyResult<Call> {
    let start = start_of(start)?;
    let group = group_of(client, names)?;
    Ok(Call::new(async move { Ok(group.rewind(start).await?) }))
}

#[pyfunction]
pub(crate) fn skip(client: &Client, names: TopicAndGroup, to: &Bound<'_, PyAny>) -> PyResult<Call> {
    let to = start_of(to)?;
    let group = group_of(client, names)?;
    Ok(Call::new(async move { Ok(group.skip(to).await?) }))
}

#[pyfunction]
pub(crate) fn dead(client: &Client, names: TopicAndGroup) -> Result<Call> {
    let connection = client.connection()?;
    let group = group_of(client, names)?;
    Ok(Call::new(async move {
        let messages = group.dead().await?.map_ok(|dead| Item::new(dead.value.len(), message(dead)));
        Ok(Stream::until_error(&connection, messages))
    }))
}

/// Retries or discards dead-lettered messages: all of them, or just the one at the partition and offset in `only`. The
/// call returns the number of affected messages.
#[pyfunction]
pub(crate) fn tend_dead(
    client: &Client,
    names: TopicAndGroup,
    retries: bool,
    only: Option<(Unsigned, Unsigned)>,
) -> Result<Call> {
    let group = group_of(client, names)?;
    Ok(Call::new(async move {
        Ok(match only {
            None if retries => group.retry_dead().await?,
            None => group.discard_dead().await?,
            Some((partition, offset)) if retries => group.retry_message(partition.to_u32()?, offset.0).await?.into(),
            Some((partition, offset)) => group.discard_message(partition.to_u32()?, offset.0).await?.into(),
        })
    }))
}

/// Acknowledges, releases, reschedules or extends message deliveries, depending on `verdict`. The call returns the ids
/// of any deliveries that were already settled or redelivered.
#[pyfunction]
pub(crate) fn settle(
    client: &Client,
    names: TopicAndGroup,
    ids: &Bound<'_, PyList>,
    verdict: &str,
    time: Time,
) -> PyResult<Call> {
    let verdict = verdict_of(verdict, time)?;
    let (ids, bytes) = ids_of(ids)?;
    let group = group_of(client, names)?;
    Ok(Call::with_bytes(bytes, async move { Ok(ids_to_strings(group.settle(ids, verdict).await?)) }))
}

#[pyfunction]
pub(crate) fn fail(client: &Client, names: TopicAndGroup, ids: &Bound<'_, PyList>, failure: Failure) -> PyResult<Call> {
    let (ids, bytes) = ids_of(ids)?;
    let group = group_of(client, names)?;
    Ok(Call::with_bytes(bytes, async move { Ok(ids_to_strings(group.fail(ids, nack_of(failure)).await?)) }))
}

fn ids_of(ids: &Bound<'_, PyList>) -> PyResult<(Vec<DeliveryId>, usize)> {
    let (ids, bytes) = items_of(ids, |id: &Text| id.0.len())?;
    let ids = ids.iter().map(|id| id.0.parse()).collect::<kv_client::Result<_>>().map_err(Error::from)?;
    Ok((ids, bytes))
}

fn ids_to_strings(ids: Vec<DeliveryId>) -> Vec<String> {
    ids.iter().map(DeliveryId::to_string).collect()
}

#[pyfunction]
pub(crate) fn consume(
    client: &Client,
    names: TopicAndGroup,
    visibility: Time,
    hold: Time,
    batch: Unsigned,
    max_bytes: Option<Unsigned>,
) -> Result<Call> {
    let connection = client.connection()?;
    let topic = connection.topic(names.0.0);
    let group = topic.group(names.1.0);
    let consume = topic
        .consume(group.name())
        .visibility(visibility.0)
        .batch(batch.to_usize_saturating())
        .with(max_bytes, |consume, bytes| consume.max_bytes(bytes.to_usize_saturating()));

    Ok(Call::new(async move {
        let claims = Arc::new(Mutex::new(Some(consume.claims().await?)));
        let lifeline = connection.lifeline();

        // Cancel the consumer's pending waits on the leaders when it stops, or they would steal wake-ups from other
        // consumers.
        let mut stop = lifeline.stop();
        let ending = Arc::clone(&claims);
        connection.spawn(async move {
            stop.wait().await;
            *ending.lock().await = None;
        });

        let claimer =
            Claimer { connection: Arc::clone(&connection), group, claims, visibility: visibility.0, hold: hold.0 };
        Ok(Consumer(connection.own((claimer, lifeline))))
    }))
}

#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Consumer(ProcessLocal<(Claimer, Lifeline)>);

#[derive(Clone)]
struct Claimer {
    connection: Arc<Connection>,
    group: Group,
    /// The Rust client's handle for claiming messages, or `None` once the consumer is closed.
    claims: Arc<Mutex<Option<Claims>>>,
    visibility: Duration,
    hold: Duration,
}

#[pymethods]
impl Consumer {
    /// Claims up to `count` messages. The call returns an empty list if `wait` elapses or the consumer is closed.
    fn claim(&self, count: Unsigned, wait: Option<Time>) -> Result<Call> {
        let (claimer, lifeline) = self.0.get()?;
        let claimer = claimer.clone();
        let lifeline = lifeline.clone();
        Ok(Call::new(async move {
            let consumer = lifeline.stop();
            let connection = Arc::clone(&claimer.connection);
            connection.stoppable(|caller| claimer.claim(count.to_usize_saturating(), wait, [caller, consumer])).await
        }))
    }

    /// Closes the consumer and immediately interrupts any wait for messages. An in-flight claim is allowed to finish,
    /// and its deliveries are released.
    fn close(&self) -> Option<Call> {
        let lifeline = self.0.get().ok()?.1.clone();
        lifeline.cancel();
        Some(Call::done(async move {
            lifeline.close().await;
            Ok(())
        }))
    }
}

impl Claimer {
    async fn claim(self, count: usize, wait: Option<Time>, mut stops: [StopSignal; 2]) -> Result<Vec<Delivery>> {
        let deliveries = self.claim_unless_stopped(count, wait, &mut stops).await?;

        let Some(cause) = wait_for_either(&mut stops).now_or_never() else {
            let keep = |delivery| Delivery::with_keep_alive(&self.connection, delivery, self.visibility, self.hold);
            return Ok(deliveries.into_iter().map(keep).collect());
        };
        let ids: Vec<_> = deliveries.iter().map(topics::Delivery::id).collect();
        let _or_after_their_visibility_time = self.group.settle(ids, Verdict::Release).await;
        if cause == StopReason::Owner { Ok(Vec::new()) } else { Err(Error::closed()) }
    }

    async fn claim_unless_stopped(
        &self,
        count: usize,
        wait: Option<Time>,
        stops: &mut [StopSignal; 2],
    ) -> Result<Vec<topics::Delivery>> {
        let mut end = std::pin::pin!(async { _ = with_timeout(wait, wait_for_either(stops)).await });

        // Several threads may share a consumer, so the lock serializes their claims.
        let mut claims = tokio::select! {
            biased;
            claims = self.claims.lock() => claims,
            () = &mut end => return Ok(Vec::new()),
        };
        let Some(claims) = claims.as_mut() else { return Ok(Vec::new()) };

        Ok(match wait {
            Some(Time(wait)) if wait < Duration::from_millis(1) => claims.claim(count, wait).await?,
            _ => claims.claim_unless(count, end).await?,
        })
    }
}

/// Waits until either of two stop signals fires, and returns its reason.
async fn wait_for_either([one, other]: &mut [StopSignal; 2]) -> StopReason {
    tokio::select! {
        biased;
        cause = one.wait() => cause,
        cause = other.wait() => cause,
    }
}
