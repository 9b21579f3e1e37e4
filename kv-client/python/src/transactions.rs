//! Python bindings for transactions: individual steps, and interactive transactions driven by a Python function.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kv_client::{Commit, Transaction, Txn, TxnScan, topics::Topic};
use pyo3::{prelude::*, types::PyList};
use tokio::{
    sync::{mpsc, oneshot},
    task::AbortHandle,
};

use crate::{
    arguments::{BuilderExt, Key, Signed, Text, Time, Unsigned, Value},
    client::Client,
    deliveries::Delivery,
    errors::{Error, Result},
    locks::Guard,
    poison::locked,
    ranges::{Bounds, keys_of},
    results::{Data, entry, key_entry, published},
    runtime::ProcessLocal,
    waiter::Call,
};

/// One operation in a transaction, such as a get or a put, which is only ever used on Python threads.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Step(Action);

enum Action {
    /// An operation on a key. If it is invalid, the transaction that gets it fails with its error.
    OnKey(kv_client::Result<kv_client::Step>),
    Publish {
        topic: TopicName,
        key: Bytes,
        value: Bytes,
    },
    Ack(Py<Delivery>),
    Fence(Py<Guard>),
}

/// A topic's name, and the client of the `Topic` object if the application passed one.
struct TopicName(String, Option<Py<Client>>);

impl TopicName {
    /// Returns the topic for a transaction of `client`. A prefixed client has no topics, but can use another client's.
    fn get(&self, client: &Client) -> Result<Topic> {
        let Self(name, owner) = self;
        owner.as_ref().filter(|_| client.is_prefixed()).map_or(client, Py::get).topic(Text(name.clone()))
    }
}

#[pymethods]
impl Step {
    #[staticmethod]
    fn require(key: Key, revision: Unsigned) -> Self {
        Self(Action::OnKey(kv_client::Step::require(&key.0, revision.revision())))
    }

    #[staticmethod]
    fn require_empty(bounds: Bounds) -> Self {
        Self(Action::OnKey(kv_client::Step::require_range(keys_of(bounds), None)))
    }

    #[staticmethod]
    fn get(key: Key) -> Self {
        Self(Action::OnKey(kv_client::Step::get(&key.0)))
    }

    #[staticmethod]
    fn put(key: Key, value: Value, ttl: Option<Time>, keep_ttl: bool) -> Self {
        Self(Action::OnKey(kv_client::Step::put(&key.0, value.0, ttl.map(|ttl| ttl.0), keep_ttl)))
    }

    #[staticmethod]
    fn delete(key: Key) -> Self {
        Self(Action::OnKey(kv_client::Step::delete(&key.0)))
    }

    #[staticmethod]
    fn increment(key: Key, by: Signed, at_least: Option<Signed>, at_most: Option<Signed>, ttl: Option<Time>) -> Self {
        let [at_least, at_most] = [at_least, at_most].map(|bound| bound.map(|bound| bound.0));
        Self(Action::OnKey(kv_client::Step::increment(&key.0, by.0, at_least, at_most, ttl.map(|ttl| ttl.0))))
    }

    #[staticmethod]
    fn publish(topic: Text, value: Value, key: Option<Key>, owner: Option<Py<Client>>) -> Self {
        let topic = TopicName(topic.0, owner);
        Self(Action::Publish { topic, key: key.map_or_default(|key| key.0), value: value.0 })
    }

    #[staticmethod]
    fn ack(delivery: Py<Delivery>) -> Self {
        Self(Action::Ack(delivery))
    }

    #[staticmethod]
    fn fence(guard: Py<Guard>) -> Self {
        Self(Action::Fence(guard))
    }
}

impl Action {
    fn bytes(&self) -> usize {
        match self {
            Self::OnKey(Ok(step)) => step.bytes(),
            Self::Publish { key, value, .. } => key.len() + value.len(),
            _ => 0,
        }
    }

    fn add_to(&self, transaction: Transaction, client: &Client) -> Result<Transaction> {
        Ok(match self {
            Self::OnKey(step) => transaction.step(step.clone()),
            Self::Publish { topic, key, value } => {
                transaction.publish_with_key(&topic.get(client)?, key, value.clone())
            }
            Self::Ack(delivery) => transaction.ack(delivery.get().get()?),
            Self::Fence(guard) => guard.get().fence(|guard| transaction.fence(guard))?,
        })
    }

    fn add_to_run(&self, txn: &Txn, client: &Client) -> Result<()> {
        match self {
            Self::OnKey(step) => txn.step(step.clone()),
            Self::Publish { topic, key, value } => {
                txn.publish_with_key(&topic.get(client)?, key, value.clone());
            }
            Self::Ack(delivery) => txn.ack(delivery.get().get()?),
            Self::Fence(guard) => guard.get().fence(|guard| txn.fence(guard))?,
        }
        Ok(())
    }
}

/// Runs a list of steps as one transaction. The call returns the revisions of the writes, the results of the gets, and
/// the position of the published message, if any.
#[pyfunction]
pub(crate) fn transact(client: &Client, steps: &Bound<'_, PyList>, timeout: Option<Time>) -> PyResult<Call> {
    let mut transaction = Transaction::new();
    let mut bytes = 0;
    for step in steps {
        let action = &step.cast::<Step>()?.get().0;
        transaction = action.add_to(transaction, client)?;
        bytes += action.bytes();
    }

    let transact = client.get()?.transact(transaction).with(timeout, |transact, timeout| transact.deadline(timeout.0));
    Ok(Call::with_bytes(bytes, async {
        let committed = transact.await?;
        let revisions: Vec<_> = committed.revisions.iter().map(|revision| revision.0).collect();
        let reads = committed.reads.map(|reads| reads.into_iter().map(|read| read.map(entry)).collect::<Vec<_>>());
        Ok((revisions, reads, committed.published.map(published)))
    }))
}

/// An interactive transaction whose body is a Python function. The closure given to the Rust client hands each attempt
/// to Python and awaits the result. The function therefore runs on the calling thread, while the Rust client decides
/// whether to retry.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Interactive(ProcessLocal<Arc<RunState>>);

struct RunState {
    current: Mutex<Option<Run>>,
    events: tokio::sync::Mutex<mpsc::UnboundedReceiver<Event>>,
    task: AbortHandle,
}

struct Run {
    txn: Arc<Txn>,
    /// Reports to the transaction task whether the transaction's Python function succeeded. Dropping the sender counts
    /// as a failure.
    result_sender: oneshot::Sender<bool>,
}

/// An event sent from the transaction task to Python. At most one is queued at a time, because after each event the
/// task either waits for Python's reply or exits.
enum Event {
    Run(Run),
    /// The transaction is finished. If the function raised an exception, the commit is empty.
    End(Result<Commit>),
}

enum RunError {
    /// The transaction's Python function raised an exception. The exception object itself stays in Python.
    Function,
    Client(kv_client::Error),
}

impl From<kv_client::Error> for RunError {
    fn from(error: kv_client::Error) -> Self {
        Self::Client(error)
    }
}

#[pymethods]
impl Interactive {
    #[new]
    fn new(client: &Client, timeout: Option<Time>, is_nested: bool) -> Result<Self> {
        let connection = client.connection()?;
        let (events, received) = mpsc::unbounded_channel();

        let runs = events.clone();
        let hand_over = move |txn| {
            let (verdict, has_succeeded) = oneshot::channel();
            drop(runs.send(Event::Run(Run { txn: Arc::new(txn), result_sender: verdict })));
            async { if has_succeeded.await == Ok(true) { Ok(()) } else { Err(RunError::Function) } }
        };
        let transaction = connection.client.try_transaction(hand_over).nested(is_nested);
        let transaction = transaction.with(timeout, |transaction, timeout| transaction.deadline(timeout.0));

        let task = connection.runtime.handle.spawn(async move {
            let end = match transaction.with_commit().await {
                Ok(((), commit)) => Ok(commit),
                Err(RunError::Function) => Ok(Commit::default()),
                Err(RunError::Client(error)) => Err(error.into()),
            };
            drop(events.send(Event::End(end)));
        });
        let state = RunState { current: Mutex::default(), events: received.into(), task: task.abort_handle() };
        Ok(Self(connection.own(Arc::new(state))))
    }

    /// Stops the transaction if it is still running, so that it doesn't hold up other calls that wait for its keys.
    fn cancel(&self) {
        if let Ok(runs) = self.0.get() {
            runs.task.abort();
        }
    }

    /// Reports whether the transaction's current attempt, if any, has succeeded. The returned call yields `None` if
    /// Python must run the transaction's function for a new attempt. Otherwise it yields the revisions of the writes,
    /// and the position of the published message, if any.
    fn next_run(&self, has_succeeded: bool) -> Result<Call> {
        let runs = Arc::clone(self.0.get()?);
        Ok(Call::new(async move {
            if let Some(run) = locked(&runs.current).take() {
                let _or_it_has_panicked = run.result_sender.send(has_succeeded);
            }
            match runs.events.lock().await.recv().await.ok_or_else(Error::panicked)? {
                Event::Run(run) => {
                    *locked(&runs.current) = Some(run);
                    Ok(None)
                }
                Event::End(end) => {
                    let commit = end?;
                    let revisions = commit.revisions.into_iter().map(|(key, revision)| (Data(key), revision.0));
                    Ok(Some((revisions.collect::<Vec<_>>(), commit.published.map(published))))
                }
            }
        }))
    }

    fn get(&self, key: Key) -> Result<Call> {
        let txn = self.txn()?;
        Ok(Call::new(async move { Ok(txn.get(key.0).await?.map(entry)) }))
    }

    fn scan(
        &self,
        bounds: Bounds,
        after: Option<Key>,
        reverse: bool,
        limit: Option<Unsigned>,
        keys_only: bool,
    ) -> Result<Call> {
        let scan = (self.txn()?.scan(keys_of(bounds)))
            .with(after, |scan, after| scan.after(after.0))
            .when(reverse, TxnScan::reverse)
            .with(limit, |scan, limit| scan.limit(limit.0))
            .when(keys_only, TxnScan::keys_only);
        Ok(Call::new(async move { Ok(scan.await?.into_iter().map(key_entry).collect::<Vec<_>>()) }))
    }

    fn add(&self, client: &Client, step: &Step) -> Result<()> {
        step.0.add_to_run(&*self.txn()?, client)
    }
}

impl Interactive {
    fn txn(&self) -> Result<Arc<Txn>> {
        let txn = locked(&self.0.get()?.current).as_ref().map(|run| Arc::clone(&run.txn));
        txn.ok_or_else(|| Error::invalid("the transaction has ended"))
    }
}
