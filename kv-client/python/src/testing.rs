//! Python bindings for the in-memory store that applications use in their tests.

use kv_client::{ErrorKind, Outcome, testing::Failure};
use pyo3::prelude::*;

use crate::{
    arguments::{BuilderExt, Key, Text, Time, Unsigned},
    client::Client,
    errors::{Error, Result},
    runtime::{ProcessLocal, Runtime},
};

const KINDS: [ErrorKind; 15] = [
    ErrorKind::Unavailable,
    ErrorKind::Overloaded,
    ErrorKind::DiskFull,
    ErrorKind::Timeout,
    ErrorKind::SessionExpired,
    ErrorKind::Conflict,
    ErrorKind::Invalid,
    ErrorKind::Unsupported,
    ErrorKind::WrongCluster,
    ErrorKind::Corrupt,
    ErrorKind::Internal,
    ErrorKind::Denied,
    ErrorKind::NotFound,
    ErrorKind::Full,
    ErrorKind::HistoryLost,
];

#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct MemoryKv(ProcessLocal<kv_client::testing::MemoryKv>);

#[pymethods]
impl MemoryKv {
    #[new]
    fn new() -> Result<Self> {
        Ok(Self(ProcessLocal::new(Runtime::current()?, kv_client::testing::MemoryKv::new())))
    }

    fn client(&self) -> Result<Client> {
        Ok(Client::in_memory(ProcessLocal::new(self.0.runtime, self.0.get()?.clone())))
    }

    /// Makes operations on the in-memory store fail with the error `kind`. `only` and `key` select which operations
    /// fail. They fail `times` times, or until [`Self::heal`] is called if `times` is `None`.
    ///
    /// If `is_unknown` is set, the error reports an unknown outcome. If `happens` is set, the operation takes effect
    /// despite the error.
    fn fail(
        &self,
        kind: Text,
        is_unknown: bool,
        happens: bool,
        only: Option<Text>,
        key: Option<Key>,
        times: Option<Unsigned>,
    ) -> Result<()> {
        let kind = KINDS.into_iter().find(|known| format!("{known:?}") == kind.0);
        let kind = kind.ok_or_else(|| Error::invalid("name a class of kv_client.errors, such as Unavailable"))?;

        let failure = Failure::new(kind)
            .when(is_unknown, |failure| failure.outcome(Outcome::Unknown))
            .when(happens, Failure::after_the_fact)
            .with(only.map(|only| parse_operation_filter(&only.0)).transpose()?, |failure, choose| choose(failure))
            .with(key, |failure, key| failure.key(key.0))
            .always()
            .with(times.map(Unsigned::to_u32).transpose()?, Failure::times);
        self.0.get()?.fail(failure);
        Ok(())
    }

    fn heal(&self) -> Result<()> {
        self.0.get().map(|store| store.heal())
    }

    fn advance(&self, time: Time) -> Result<()> {
        self.0.get().map(|store| store.advance(time.0))
    }

    fn forget_history(&self) -> Result<()> {
        self.0.get().map(|store| store.forget_history())
    }
}

fn parse_operation_filter(operations: &str) -> Result<fn(Failure) -> Failure> {
    Ok(match operations {
        "gets" => Failure::gets,
        "puts" => Failure::puts,
        "deletes" => Failure::deletes,
        "renewals" => Failure::renewals,
        "increments" => Failure::increments,
        "transactions" => Failure::transactions,
        "scans" => Failure::scans,
        "watches" => Failure::watches,
        "writes" => Failure::writes,
        _ => {
            let known = "gets, puts, deletes, renewals, increments, transactions, scans, watches or writes";
            return Err(Error::invalid(format!("`only` must be one of {known}")));
        }
    })
}
