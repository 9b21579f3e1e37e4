//! Values as the application's own types, stored as JSON.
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
//! A value that does not encode or decode is an `Invalid` error, and [`Error::key`] has its key. A transaction often mixes
//! types, so it has methods of its own: [`Txn::get_json`], [`Txn::put_json`] and [`Transaction::put_json`]. Topics have
//! [`publish_json`](crate::topics::Topic::publish_json) and [`Message::json`](crate::topics::Message::json).
//!
//! A stream goes on after a value that does not decode.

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
use serde::{Serialize, de::DeserializeOwned};

use super::{
    client::Client,
    operations::{
        Call,
        get::Get,
        scan::{Entries, Scan},
        transaction::{Transaction, interactive::Txn},
        update::Update,
        watch::{self, Watch, Watching},
        write::Put,
    },
};
use crate::{
    model::{
        error::{Error, Result},
        keys::{KeyOrKeys, Keys},
        types::{self, Consistency, KeyEntry, Revision},
        value::invalid_value,
        watch_token::WatchToken,
    },
    text::shown,
};

/// An error quotes so many characters of serde's message, which may contain the whole value.
const CAUSE_CHARS_MAX: usize = 200;

impl Client {
    /// This client for values of the type `T`: see [`json`](self).
    pub fn json<T>(&self) -> Json<T> {
        Typed::of(self.clone())
    }
}

/// A client whose values are the JSON of `T`; made by [`Client::json`].
pub type Json<T> = Typed<Client, T>;

/// A client, an operation or a stream whose values are the JSON of `T`. Options and promises are those of `Plain`.
#[must_use]
pub struct Typed<Plain, T> {
    plain: Plain,
    /// The key of an operation on one key.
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
    /// As [`Client::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Typed<Get, T> {
        Typed::on_key(self.plain.get(&key), key.as_ref())
    }

    /// As [`Client::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: &T) -> Put
    where
        T: Serialize,
    {
        match encode(key.as_ref(), value) {
            Ok(value) => self.plain.put(key, value),
            Err(error) => Put::of(self.plain.backend.clone(), key.as_ref(), Err(error)),
        }
    }

    /// As [`Client::update`]. The closure returns the new value. A value that does not decode stays as it is.
    pub fn update<'a>(
        &self,
        key: impl AsRef<[u8]>,
        mut decide: impl FnMut(Option<T>) -> T + Send + 'a,
    ) -> Typed<Update<'a>, T>
    where
        T: Serialize + DeserializeOwned,
    {
        let name = key.as_ref().to_vec();
        let update = self.plain.try_update(&key, move |old| {
            let old = old.map(|old| decode(Some(&name), &old.value)).transpose()?;
            let new = encode(&name, &decide(old))?;
            // A NaN encodes and does not decode. After the write, that error could no longer say `NotApplied`.
            decode::<T>(Some(&name), &new).map(|_| new)
        });
        Typed::on_key(update, key.as_ref())
    }

    /// As [`Client::scan`].
    pub fn scan(&self, keys: impl Into<Keys>) -> Typed<Scan, T> {
        Typed::of(self.plain.scan(keys))
    }

    /// As [`Client::scan_prefix`].
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Typed<Scan, T> {
        self.scan(Keys::prefix(prefix))
    }

    /// As [`Client::watch`]. The watch goes on behind a value that does not decode.
    pub fn watch(&self, keys: impl KeyOrKeys) -> Typed<Watch, T> {
        Typed::of(self.plain.watch(keys))
    }

    /// As [`Client::watch_prefix`].
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Typed<Watch, T> {
        self.watch(Keys::prefix(prefix))
    }
}

/// Passes options on to the plain operation.
macro_rules! options {
    ($plain:ident $(<$life:lifetime>)?: $($option:ident($($name:ident: $type:ty)?)),*) => {
        impl<T> Typed<$plain $(<$life>)?, T> {$(
            #[doc = concat!("As [`", stringify!($plain), "::", stringify!($option), "`].")]
            pub fn $option(self $(, $name: $type)?) -> Self {
                Self { plain: self.plain.$option($($name)?), ..self }
            }
        )*}
    };
}

options!(Get: consistency(consistency: Consistency), deadline(deadline: Duration));
options!(Update<'_>: ttl(ttl: Duration), keep_ttl(), deadline(deadline: Duration));
options!(Scan: reverse(), limit(limit: u64), after(key: impl AsRef<[u8]>));
options!(Scan: consistency(consistency: Consistency), deadline(deadline: Duration));
options!(Watch: initial(), after(token: WatchToken), deadline(deadline: Duration));

impl<T: DeserializeOwned + 'static> IntoFuture for Typed<Get, T> {
    type Output = Result<Option<Entry<T>>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            self.plain.await?.map(|entry| Entry::new(self.key, &entry.value, entry.revision)).transpose()
        })
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for Typed<Update<'a>, T> {
    type Output = Result<Entry<T>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let entry = self.plain.await?.expect("the closure always decides for a put");
            Entry::new(self.key, &entry.value, entry.revision)
        })
    }
}

impl<T> Typed<Scan, T> {
    /// As [`Scan::stream`]. The stream goes on behind a value that does not decode.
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
    /// As [`Entries::next`].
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
    /// As [`Watching::next`].
    pub async fn next(&mut self) -> Option<Result<Event<T>>> {
        StreamExt::next(self).await
    }

    /// As [`Watching::token`].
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

/// An entry with its decoded value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<T> {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: T,
    /// The revision of the write.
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

/// An [event](watch::Event) of a watch, with its decoded value.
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
        })
    }
}

impl types::Entry {
    /// Decodes the value, such as one of a [`WatchedMap`](crate::WatchedMap).
    ///
    /// # Errors
    /// `Invalid` if it is not the JSON of a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode(None, &self.value)
    }
}

impl KeyEntry {
    /// Decodes the value, such as one of a scan or a watch.
    ///
    /// # Errors
    /// As [`Entry::json`](types::Entry::json), with the key.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode(Some(&self.key), &self.value)
    }
}

impl Txn {
    /// Reads a key and decodes its value.
    ///
    /// # Errors
    /// `Invalid` if it is not the JSON of a `T`; otherwise as [`Txn::get`].
    pub async fn get_json<T: DeserializeOwned>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>> {
        let key = key.as_ref();
        self.get(key).await?.map(|entry| decode(Some(key), &entry.value)).transpose()
    }

    /// As [`Txn::put`], with the JSON of a value.
    ///
    /// # Errors
    /// `Invalid` if the value does not encode.
    pub fn put_json(&self, key: impl AsRef<[u8]>, value: &impl Serialize) -> Result<()> {
        encode(key.as_ref(), value).map(|value| self.put(key, value))
    }
}

impl Transaction {
    /// As [`Transaction::put`], with the JSON of a value.
    ///
    /// # Errors
    /// `Invalid` if the value does not encode.
    pub fn put_json(self, key: impl AsRef<[u8]>, value: &impl Serialize) -> Result<Self> {
        encode(key.as_ref(), value).map(|value| self.put(key, value))
    }
}

pub(crate) fn encode(key: &[u8], value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|error| json_error(Some(key), "can't be written as JSON", &error))
}

pub(crate) fn decode<T: DeserializeOwned>(key: Option<&[u8]>, value: &[u8]) -> Result<T> {
    serde_json::from_slice(value)
        .map_err(|error| json_error(key, &format!("is not the JSON of {}", type_name::<T>()), &error))
}

fn json_error(key: Option<&[u8]>, problem: &str, error: &serde_json::Error) -> Error {
    let cause: String = error.to_string().chars().take(CAUSE_CHARS_MAX).collect();
    invalid_value(key, &format!("{problem}: {}", shown(cause.as_bytes())))
}
