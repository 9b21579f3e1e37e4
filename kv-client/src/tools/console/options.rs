//! The options of commands on keys, and the calls that they stand for.

use std::{ffi::OsString, time::Duration};

use crate::{
    api::{client::Client, operations::scan},
    model::{error::Result, keys::Keys, types::Revision, watch_token::WatchToken},
    text,
};

/// Keys in byte order.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Range {
    /// Only keys that begin with this; write -- before a prefix that begins with -
    pub prefix: Option<OsString>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY")]
    pub from: Option<OsString>,
    /// Only keys below this one
    #[arg(long, value_name = "KEY")]
    pub to: Option<OsString>,
}

impl Range {
    /// Its keys.
    ///
    /// # Errors
    /// If the bounds are swapped, as people do for a scan in reverse.
    pub fn keys(&self) -> std::result::Result<Keys, String> {
        let [prefix, from, to] =
            [&self.prefix, &self.from, &self.to].map(|is| is.as_ref().map(|is| is.as_encoded_bytes()));
        if to.is_some_and(|to| to.is_empty()) {
            return Err("--to is empty, and no key is below that; leave it out to go to the end".to_owned());
        }
        if from.zip(to).is_some_and(|(from, to)| from > to) {
            return Err("--from is above --to; --from is always the lower bound, so swap them".to_owned());
        }
        let mut keys = Keys::prefix(prefix.unwrap_or_default());
        if let Some(from) = from {
            keys = keys.from(from);
        }
        if let Some(to) = to {
            keys = keys.to(to);
        }
        Ok(keys)
    }
}

/// Lists keys.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Scan {
    /// The keys.
    #[command(flatten)]
    pub range: Range,
    /// The highest key first
    #[arg(long)]
    pub reverse: bool,
    /// At most this many keys
    #[arg(long, value_name = "N", value_parser = text::number::<u64>)]
    pub limit: Option<u64>,
    /// Leave the values out
    #[arg(long)]
    pub keys_only: bool,
}

impl Scan {
    /// The scan.
    ///
    /// # Errors
    /// As [`Range::keys`].
    pub fn call(&self, client: &Client) -> std::result::Result<scan::Scan, String> {
        Ok(self.apply_to(client.scan(self.range.keys()?)))
    }

    /// Gives a scan of the range the other options.
    pub fn apply_to(&self, mut scan: scan::Scan) -> scan::Scan {
        if self.reverse {
            scan = scan.reverse();
        }
        if let Some(limit) = self.limit {
            scan = scan.limit(limit);
        }
        if self.keys_only {
            scan = scan.keys_only();
        }
        scan
    }
}

/// Shows, sets or removes the time to live of a key.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Ttl {
    /// The key
    pub key: OsString,
    /// Give the key this time to live, counted from now; its value and its revision stay
    #[arg(long, value_name = "DURATION", value_parser = super::ttl, group = "change")]
    pub set: Option<Duration>,
    /// Make the key permanent; its value and its revision stay
    #[arg(long, group = "change")]
    pub remove: bool,
    /// Change it only if the key is at this revision
    #[arg(long, value_name = "REVISION", requires = "change", value_parser = text::positive)]
    pub if_revision: Option<u64>,
}

impl Ttl {
    /// The key's revision and the time that it has left afterwards; `None` if it is absent.
    ///
    /// # Errors
    /// Those of [`Client::ttl`], [`Client::renew`] or [`Client::remove_ttl`].
    pub async fn run(&self, client: &Client) -> Result<Option<(Revision, Option<Duration>)>> {
        let key = self.key.as_encoded_bytes();
        let mut renew = match self.set {
            Some(time) => client.renew(key, time),
            None if self.remove => client.remove_ttl(key),
            None => return Ok(client.ttl(key).await?.map(|entry| (entry.revision, entry.ttl))),
        };
        if let Some(revision) = self.if_revision {
            renew = renew.if_revision(Revision(revision));
        }
        match renew.await {
            Ok(receipt) => Ok(Some((receipt.revision.unwrap_or_default(), self.set))),
            Err(error) if error.kind() == crate::model::error::ErrorKind::Conflict && error.current().is_none() => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// Adds to a counter.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Incr {
    /// The key; an absent one counts as 0
    pub key: OsString,
    /// The number to add; it may be negative
    #[arg(default_value = "1", allow_negative_numbers = true, value_parser = summand)]
    pub by: i64,
    /// The time to live if the key is new; a key that exists keeps its own
    #[arg(long, value_name = "DURATION", value_parser = super::ttl)]
    pub ttl: Option<Duration>,
}

impl Incr {
    /// The new number.
    ///
    /// # Errors
    /// Those of [`Client::increment`].
    pub async fn run(&self, client: &Client) -> Result<i64> {
        let increment = client.increment(self.key.as_encoded_bytes(), self.by);
        match self.ttl {
            Some(ttl) => increment.ttl(ttl).await,
            None => increment.await,
        }
    }
}

/// Reads the number that is added to a counter.
pub fn summand(text: &str) -> std::result::Result<i64, String> {
    let advice = |_| "write a whole number that fits into 64 bits, without separators, as in 1000 or -5".to_owned();
    text.trim().parse().map_err(advice)
}

/// Follows changes.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Watch {
    /// Only keys that begin with this; write -- before a prefix that begins with -
    pub prefix: Option<OsString>,
    /// Only this key
    #[arg(long, conflicts_with = "prefix")]
    pub key: Option<OsString>,
    /// Resume where an earlier watch of the same keys ended
    #[arg(long, value_name = "TOKEN", value_parser = token)]
    pub after: Option<WatchToken>,
    /// First list the existing keys
    #[arg(long, conflicts_with = "after")]
    pub initial: bool,
    /// Leave the values out
    #[arg(long)]
    pub keys_only: bool,
}

impl Watch {
    /// Starts the watch.
    ///
    /// # Errors
    /// Those of [`Client::watch`].
    pub async fn start(&self, client: &Client) -> Result<crate::api::operations::watch::Watching> {
        let mut watch = client.watch(match (&self.key, &self.prefix) {
            (Some(key), _) => Keys::key(kv_core::types::Key::new(key.as_encoded_bytes().to_vec())?.as_bytes()),
            (None, Some(prefix)) => Keys::prefix(prefix.as_encoded_bytes()),
            (None, None) => Keys::all(),
        });
        if let Some(token) = &self.after {
            watch = watch.after(token.clone());
        }
        if self.initial {
            watch = watch.initial();
        }
        if self.keys_only {
            watch = watch.keys_only();
        }
        watch.await
    }
}

fn token(text: &str) -> std::result::Result<WatchToken, String> {
    text.trim().trim_matches('"').parse::<WatchToken>().map_err(|error| error.to_string())
}

/// Takes a lock.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Lock {
    /// The key of the lock
    #[arg(allow_hyphen_values = true)]
    pub name: OsString,
    /// The lock is free this long after its holder has died; a living holder renews it
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = super::ttl)]
    pub ttl: Duration,
    /// Wait at most this long for another holder; 0 tries once
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = text::duration)]
    pub wait: Duration,
}

impl Lock {
    /// Takes the lock. Its key holds `holder` meanwhile.
    ///
    /// # Errors
    /// Those of [`Client::lock`].
    pub async fn take(
        &self,
        client: &Client,
        holder: String,
    ) -> Result<crate::api::operations::lock::guard::LockGuard> {
        client.lock(self.name.as_encoded_bytes()).ttl(self.ttl).wait(self.wait).value(holder).await
    }
}
