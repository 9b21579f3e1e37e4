//! Builders for keys with a time to live, and for counters.

use std::{future::IntoFuture, time::Duration};

use kv_core::{
    command::{Action, Condition},
    types::{Key, Ttl},
};

use super::write::{Call, key_of, misfit};
use crate::{
    api::client::Client,
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, Operation, Write},
        types::{Consistency, Durability, KeyEntry, Receipt, Revision},
    },
};

impl Client {
    /// Reads a key with the time that it has left. Returns `None` if the key is absent.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use std::time::Duration;
    ///
    /// client.put("session/7", "ada").ttl(Duration::from_secs(60)).await?;
    /// client.renew("session/7", Duration::from_secs(3600)).await?;
    /// let entry = client.ttl("session/7").await?.expect("it is there");
    /// assert!(entry.ttl > Some(Duration::from_secs(60)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Client::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> GetTtl {
        GetTtl { client: self.clone(), key: key_of(key.as_ref()), consistency: self.consistency(), deadline: None }
    }

    /// Gives a key a new time to live, counted from now. Its value and its revision stay, so watches are not told. The
    /// write is always sync.
    ///
    /// # Errors
    /// `Conflict` if the key is absent; otherwise as [`Client::put`].
    pub fn renew(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Renew {
        Renew { client: self.clone(), key: key_of(key.as_ref()), ttl: Some(ttl), revision: None, deadline: None }
    }

    /// Removes a key's deadline, so that it lives for ever. Its value and its revision stay, so watches are not told. The write
    /// is always sync. The cluster must have level 3.
    ///
    /// # Errors
    /// As [`Client::renew`].
    pub fn remove_ttl(&self, key: impl AsRef<[u8]>) -> Renew {
        Renew { client: self.clone(), key: key_of(key.as_ref()), ttl: None, revision: None, deadline: None }
    }

    /// Adds to the number that a key holds, and returns the sum. A number is the shortest decimal text of an `i64`, and an
    /// absent key counts as 0. The key keeps its time to live. The write is always sync.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// assert_eq!(client.increment("stock", 10).await?, 10);
    /// assert_eq!(client.increment("stock", -3).await?, 7);
    /// assert_eq!(client.get("stock").await?.expect("it is there").value, "7");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the value is no number, or the sum overflows; the key is unchanged then. Otherwise as
    /// [`Client::put`].
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Increment {
        Increment { client: self.clone(), key: key_of(key.as_ref()), by, ttl: None, deadline: None }
    }
}

/// A read of one key with the time that it has left; made by [`Client::ttl`].
#[derive(Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct GetTtl {
    client: Client,
    key: Result<Key>,
    consistency: Consistency,
    deadline: Option<Duration>,
}

impl GetTtl {
    /// Sets how fresh the answer must be.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets the deadline of the call.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for GetTtl {
    type Output = Result<Option<KeyEntry>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let operation = Operation::GetTtl { key: self.key?, consistency: self.consistency };
            match self.client.run(operation, self.deadline).await? {
                Answer::Found(found) => Ok(found.map(Into::into)),
                other => Err(misfit(&other)),
            }
        })
    }
}

/// A new time to live for one key, or none; made by [`Client::renew`] and [`Client::remove_ttl`].
#[derive(Debug)]
#[must_use = "nothing is written until it is awaited"]
pub struct Renew {
    client: Client,
    key: Result<Key>,
    ttl: Option<Duration>,
    revision: Option<Revision>,
    deadline: Option<Duration>,
}

impl Renew {
    /// Renews only if the key is at this revision. Otherwise the call fails with `Conflict`.
    pub fn if_revision(mut self, revision: Revision) -> Self {
        self.revision = Some(revision);
        self
    }

    /// Sets the deadline of the call.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Renew {
    type Output = Result<Receipt>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            // On the wire, 0 would mean any revision.
            if self.revision == Some(Revision(0)) {
                let message = "revision 0 stands for an absent key, which can't be renewed; name the key's revision";
                return Err(Error::not_applied(ErrorKind::Invalid, message));
            }
            let condition = self.revision.map_or(Condition::Always, Condition::RevisionIs);
            let action = self.ttl.map(ttl_of).transpose()?.map_or(Action::Persist, Action::Renew);
            let operation = sync_write(self.key?, action, condition);
            match self.client.run(operation, self.deadline).await? {
                Answer::Receipt(receipt) => Ok(receipt),
                other => Err(misfit(&other)),
            }
        })
    }
}

/// An addition to a counter; made by [`Client::increment`].
#[derive(Debug)]
#[must_use = "nothing is written until it is awaited"]
pub struct Increment {
    client: Client,
    key: Result<Key>,
    by: i64,
    ttl: Option<Duration>,
    deadline: Option<Duration>,
}

impl Increment {
    /// Sets the time to live of a key that is new. A key that exists keeps its own.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the deadline of the call.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Increment {
    type Output = Result<i64>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let action = Action::Increment(self.by, self.ttl.map(ttl_of).transpose()?);
            match self.client.run(sync_write(self.key?, action, Condition::Always), self.deadline).await? {
                Answer::Counted(number) => Ok(number),
                other => Err(misfit(&other)),
            }
        })
    }
}

fn sync_write(key: Key, action: Action, condition: Condition) -> Operation {
    Operation::Write(Write { key, action, condition, return_previous: false, durability: Some(Durability::Sync) })
}

/// A time to live, rounded up to milliseconds so that no key goes early.
pub(crate) fn ttl_of(ttl: Duration) -> Result<Ttl> {
    Ok(Ttl::from_millis(millis_rounded_up(ttl))?)
}

pub(crate) fn millis_rounded_up(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
