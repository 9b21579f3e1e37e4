//! Typed access to values that are stored as JSON.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
//! # let client = kv_client::testing::MemoryKv::new().client();
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct User {
//!     name: String,
//! }
//!
//! let users = client.json::<User>();
//! users.put("user/1", &User { name: "Ada".into() }).if_absent().await?;
//! assert_eq!(users.get("user/1").await?.expect("it is there").value.name, "Ada");
//! # Ok(()) }
//! ```
//!
//! If a value can't be encoded or decoded, the error is `Invalid` and [`Error::key`] returns the affected key.
//! Transactions often mix types, so they have their own methods: [`Txn::get_json`], [`Txn::put_json`] and
//! [`Transaction::put_json`]. For topics, use [`publish_json`](crate::topics::Topic::publish_json) and
//! [`Message::json`](crate::topics::Message::json).
//!
//! Streams continue after a value that can't be decoded.

use std::{
    any::type_name,
    fmt,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, future::BoxFuture};
use kv_common::text::shown;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    client::Client,
    operations::{
        Call,
        get::{Get, GetMany},
        scan::{Entries, Scan},
        transaction::{Transaction, interactive::Txn},
        update::Update,
        watch::{self, Watch, Watching},
        write::Put,
    },
};
use crate::model::{
    error::{Error, Result},
    keys::{KeyOrKeys, Keys},
    types::{self, Consistency, KeyEntry, Revision},
    value::invalid_value,
    watch_token::WatchToken,
};

/// Maximum number of characters of serde's message to include in an error, since the message may contain the entire
/// value.
const CAUSE_CHARS_MAX: usize = 200;

impl Client {
    /// Returns a typed view of this client that stores values of type `T` as JSON. See [`json`](self).
    pub fn json<T>(&self) -> Json<T> {
        Typed::of(self.clone())
    }
}

/// A client that stores values of type `T` as JSON, returned by [`Client::json`].
pub type Json<T> = Typed<Client, T>;

/// A wrapper around a client, operation or stream that converts its values between JSON and `T`. It has the same
/// options and guarantees as the wrapped type `Plain`.
#[must_use]
pub struct Typed<Plain, T> {
    plain: Plain,
    /// The key, if the wrapped operation is on a single key. Empty otherwise.
    key: Bytes,
    values: PhantomData<fn() -> T>,
}

impl<Plain, T> Typed<Plain, T> {
    fn of(plain: Plain) -> Self {
        Self::on_key(plain, b"")
    }

    fn on_key(plain: Plain, key: &[u8]) -> Self {
        Self { plain, key: Bytes::copy_from_slice(key), values: PhantomData }
    }
}

impl<Plain: Clone, T> Clone for Typed<Plain, T> {
    fn clone(&self) -> Self {
        Self::on_key(self.plain.clone(), &self.key)
    }
}

impl<Plain: fmt::Debug, T> fmt::Debug for Typed<Plain, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Typed").field(&self.plain).field(&type_name::<T>()).finish()
    }
}

impl<T> Json<T> {
    /// Reads a key and decodes its value from JSON. See [`Client::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Typed<Get, T> {
        Typed::on_key(self.plain.get(&key), key.as_ref())
    }

    /// Reads multiple keys concurrently and decodes their values from JSON. A value that can't be decoded only fails
    /// its own result. See [`Client::get_many`].
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Typed<GetMany, T> {
        Typed::of(self.plain.get_many(keys))
    }

    /// Encodes a value as JSON and writes it to a key. See [`Client::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: &T) -> Put
    where
        T: Serialize,
    {
        match encode(key.as_ref(), value) {
            Ok(value) => self.plain.put(key, value),
            Err(error) => Put::of(self.plain.backend.clone(), key.as_ref(), Err(error)),
        }
    }

    /// Updates a key's JSON value using compare-and-set. The closure receives the decoded value and returns the new
    /// one. A stored value that can't be decoded is left unchanged. See [`Client::update`].
    pub fn update<'a>(
        &self,
        key: impl AsRef<[u8]>,
        mut decide: impl FnMut(Option<T>) -> T + Send + 'a,
    ) -> Typed<Update<'a>, T>
    where
        T: Serialize + DeserializeOwned,
    {
        self.try_update(key, move |old| Ok(decide(old)))
    }

    /// Like [`update`](Self::update), but the closure can fail. An error from the closure aborts the update without
    /// writing anything. Client errors are converted to the closure's error type. See [`Client::try_update`].
    ///
    /// ```
    /// # type Failed = Box<dyn std::error::Error + Send + Sync>;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Failed> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let seats = client.json::<u32>();
    /// let take_one = |free: Option<u32>| free.unwrap_or(0).checked_sub(1).ok_or(Failed::from("sold out"));
    ///
    /// seats.put("seats", &1).await?;
    /// assert_eq!(seats.try_update("seats", take_one).await?.value, 0);
    /// assert_eq!(seats.try_update("seats", take_one).await.unwrap_err().to_string(), "sold out");
    /// # Ok(()) }
    /// ```
    pub fn try_update<'a, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        mut decide: impl FnMut(Option<T>) -> std::result::Result<T, E> + Send + 'a,
    ) -> Typed<Update<'a, E>, T>
    where
        T: Serialize + DeserializeOwned,
    {
        let name = key.as_ref().to_vec();
        let update = self.plain.try_update(&key, move |old| {
            let old = old.map(|old| decode(Some(&name), &old.value)).transpose()?;
            let new = encode(&name, &decide(old)?)?;
            // A NaN can be encoded but not decoded. Detect that before the write, while the error can still be
            // `NotApplied`.
            decode::<T>(Some(&name), &new)?;
            Ok(new)
        });
        Typed::on_key(update, key.as_ref())
    }

    /// Scans a range of keys and decodes their values from JSON. See [`Client::scan`].
    pub fn scan(&self, keys: impl Into<Keys>) -> Typed<Scan, T> {
        Typed::of(self.plain.scan(keys))
    }

    /// Scans the keys that start with `prefix` and decodes their values from JSON. See [`Client::scan_prefix`].
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Typed<Scan, T> {
        self.scan(Keys::prefix(prefix))
    }

    /// Watches a key or a key range, decoding values from JSON. The watch continues after a value that can't be
    /// decoded. See [`Client::watch`].
    pub fn watch(&self, keys: impl KeyOrKeys) -> Typed<Watch, T> {
        Typed::of(self.plain.watch(keys))
    }

    /// Watches the keys that start with `prefix`, decoding values from JSON. See [`Client::watch_prefix`].
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Typed<Watch, T> {
        self.watch(Keys::prefix(prefix))
    }
}

/// Generates builder methods that forward options to the wrapped untyped operation.
macro_rules! options {
    ($plain:ident $(<$life:lifetime, $error:ident>)?: $($option:ident($($name:ident: $type:ty)?)),*) => {
        impl<T $(, $error: From<Error>)?> Typed<$plain $(<$life, $error>)?, T> {$(
            #[doc = concat!("Works like [`", stringify!($plain), "::", stringify!($option), "`].")]
            pub fn $option(self $(, $name: $type)?) -> Self {
                Self { plain: self.plain.$option($($name)?), ..self }
            }
        )*}
    };
}

options!(Get: consistency(consistency: Consistency), deadline(deadline: Duration));
options!(GetMany: consistency(consistency: Consistency), deadline(deadline: Duration));
options!(Update<'_, E>: ttl(ttl: Duration), keep_ttl(), deadline(deadline: Duration));
options!(Scan: reverse(), limit(limit: u64), after(key: impl AsRef<[u8]>));
options!(Scan: consistency(consistency: Consistency), deadline(deadline: Duration));
options!(Watch: initial(), after(token: WatchToken), catch_up(), deadline(deadline: Duration));

impl<T: DeserializeOwned + 'static> IntoFuture for Typed<Get, T> {
    type Output = Result<Option<Entry<T>>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            self.plain.await?.map(|entry| Entry::new(self.key, &entry.value, entry.revision)).transpose()
        })
    }
}

impl<T: DeserializeOwned + 'static> IntoFuture for Typed<GetMany, T> {
    type Output = Vec<Result<Option<Entry<T>>>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let keys = self.plain.keys().to_vec();
        Box::pin(async move {
            let results = self.plain.await.into_iter().zip(keys);
            results
                .map(|(read, key)| read?.map(|entry| Entry::new(key, &entry.value, entry.revision)).transpose())
                .collect()
        })
    }
}

impl<'a, T: DeserializeOwned + 'a, E: From<Error> + 'a> IntoFuture for Typed<Update<'a, E>, T> {
    type Output = std::result::Result<Entry<T>, E>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let entry = self.plain.await?.expect("the closure always decides for a put");
            Ok(Entry::new(self.key, &entry.value, entry.revision)?)
        })
    }
}

impl<T> Typed<Scan, T> {
    /// Returns the scan's decoded entries as a stream, which continues after a value that can't be decoded. See
    /// [`Scan::stream`].
    pub fn stream(self) -> Typed<Entries, T> {
        Typed::of(self.plain.stream())
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Typed<Scan, T> {
    type Output = Result<Vec<Entry<T>>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.stream().try_collect())
    }
}

impl<T: DeserializeOwned> Typed<Entries, T> {
    /// Returns the scan's next entry, with its value decoded from JSON. See [`Entries::next`].
    pub async fn next(&mut self) -> Option<Result<Entry<T>>> {
        StreamExt::next(self).await
    }
}

impl<T: DeserializeOwned> Stream for Typed<Entries, T> {
    type Item = Result<Entry<T>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.plain.poll_next_unpin(context).map(|next| next.map(|entry| Entry::of(entry?)))
    }
}

impl<T: 'static> IntoFuture for Typed<Watch, T> {
    type Output = Result<Typed<Watching, T>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.plain.await.map(Typed::of) })
    }
}

impl<T: DeserializeOwned> Typed<Watching, T> {
    /// Returns the watch's next event, with its value decoded from JSON. See [`Watching::next`].
    pub async fn next(&mut self) -> Option<Result<Event<T>>> {
        StreamExt::next(self).await
    }

    /// Returns the token from which the watch can be resumed. See [`Watching::token`].
    #[must_use]
    pub fn token(&self) -> WatchToken {
        self.plain.token()
    }
}

impl<T: DeserializeOwned> Stream for Typed<Watching, T> {
    type Item = Result<Event<T>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.plain.poll_next_unpin(context).map(|next| next.map(|event| Event::of(event?)))
    }
}

/// A key's entry, with its value decoded from JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<T> {
    /// The key under which the value is stored.
    pub key: Bytes,
    /// The value, decoded from JSON.
    pub value: T,
    /// The revision of the write that stored this value.
    pub revision: Revision,
}

impl<T: DeserializeOwned> Entry<T> {
    fn new(key: Bytes, value: &[u8], revision: Revision) -> Result<Self> {
        Ok(Self { value: decode(Some(&key), value)?, key, revision })
    }

    fn of(entry: KeyEntry) -> Result<Self> {
        Self::new(entry.key, &entry.value, entry.revision)
    }
}

/// A watch [event](watch::Event), with its value decoded from JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the plain event documents each variant")]
pub enum Event<T> {
    Put(Entry<T>),
    Exists(Entry<T>),
    Delete { key: Bytes, revision: Revision },
    Expired { key: Bytes, revision: Revision },
    Progress(WatchToken),
    HistoryLost,
    Synced,
    CatchingUp,
    CaughtUp,
}

impl<T: DeserializeOwned> Event<T> {
    fn of(event: watch::Event) -> Result<Self> {
        Ok(match event {
            watch::Event::Put(entry) => Self::Put(Entry::of(entry)?),
            watch::Event::Exists(entry) => Self::Exists(Entry::of(entry)?),
            watch::Event::Delete { key, revision } => Self::Delete { key, revision },
            watch::Event::Expired { key, revision } => Self::Expired { key, revision },
            watch::Event::Progress(token) => Self::Progress(token),
            watch::Event::HistoryLost => Self::HistoryLost,
            watch::Event::Synced => Self::Synced,
            watch::Event::CatchingUp => Self::CatchingUp,
            watch::Event::CaughtUp => Self::CaughtUp,
        })
    }
}

impl types::Entry {
    /// Decodes the entry's value from JSON. This is useful for entries from a [`WatchedMap`](crate::WatchedMap), for
    /// example.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value is not valid JSON for `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode(None, &self.value)
    }
}

impl KeyEntry {
    /// Decodes the entry's value from JSON. This is useful for entries from a scan or a watch, for example.
    ///
    /// # Errors
    /// Same as [`Entry::json`](types::Entry::json), except that the error includes the key.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode(Some(&self.key), &self.value)
    }
}

impl Txn {
    /// Reads a key within the transaction and decodes its value from JSON.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value is not valid JSON for `T`. Otherwise, same as [`Txn::get`].
    pub async fn get_json<T: DeserializeOwned>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>> {
        let key = key.as_ref();
        self.get(key).await?.map(|entry| decode(Some(key), &entry.value)).transpose()
    }

    /// Like [`Txn::put`], but encodes the value as JSON.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value can't be encoded.
    pub fn put_json(&self, key: impl AsRef<[u8]>, value: &impl Serialize) -> Result<()> {
        encode(key.as_ref(), value).map(|value| self.put(key, value))
    }
}

impl Transaction {
    /// Like [`Transaction::put`], but encodes the value as JSON.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value can't be encoded.
    pub fn put_json(self, key: impl AsRef<[u8]>, value: &impl Serialize) -> Result<Self> {
        encode(key.as_ref(), value).map(|value| self.put(key, value))
    }
}

pub(crate) fn encode(key: &[u8], value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|error| json_error(Some(key), "can't be written as JSON", error))
}

pub(crate) fn decode<T: DeserializeOwned>(key: Option<&[u8]>, value: &[u8]) -> Result<T> {
    serde_json::from_slice(value)
        .map_err(|error| json_error(key, &format!("is not valid JSON for {}", type_name::<T>()), error))
}

fn json_error(key: Option<&[u8]>, problem: &str, error: serde_json::Error) -> Error {
    let cause: String = error.to_string().chars().take(CAUSE_CHARS_MAX).collect();
    invalid_value(key, &format!("{problem}: {}", shown(cause.as_bytes()))).with_source(error)
}
