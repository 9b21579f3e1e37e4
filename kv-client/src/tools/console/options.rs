//! Options for the commands that operate on keys, and the client calls that they translate to.

use std::{ffi::OsString, time::Duration};

use kv_common::text;

use crate::{
    api::{client::Client, operations::scan},
    model::{error::Result, keys::Keys, types::Revision, watch_token::WatchToken},
};

/// A range of keys in byte order.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Range {
    /// Only include keys with this prefix; put -- before a prefix that starts with -
    pub prefix: Option<OsString>,
    /// Only include keys greater than or equal to this key
    #[arg(long, value_name = "KEY")]
    pub from: Option<OsString>,
    /// Only include keys less than this key
    #[arg(long, value_name = "KEY")]
    pub to: Option<OsString>,
}

impl Range {
    /// Returns the key range that the options select.
    ///
    /// # Errors
    /// Fails if `--to` is empty.
    pub fn keys(&self) -> std::result::Result<Keys, String> {
        let [prefix, from, to] =
            [&self.prefix, &self.from, &self.to].map(|is| is.as_ref().map(|is| is.as_encoded_bytes()));
        if to.is_some_and(|to| to.is_empty()) {
            return Err("--to is empty, and no key is below that; leave it out to go to the end".to_owned());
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

/// Lists the keys in a range.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Scan {
    /// The range of keys to list.
    #[command(flatten)]
    pub range: Range,
    /// List keys in descending order
    #[arg(long)]
    pub reverse: bool,
    /// Maximum number of keys to list
    #[arg(long, value_name = "N", value_parser = text::number::<u64>)]
    pub limit: Option<u64>,
    /// Print only keys, without their values
    #[arg(long)]
    pub keys_only: bool,
}

impl Scan {
    /// Builds the scan request that the options describe.
    ///
    /// # Errors
    /// Fails if the range is invalid, like [`Range::keys`].
    pub fn call(&self, client: &Client) -> std::result::Result<scan::Scan, String> {
        Ok(self.apply_to(client.scan(self.range.keys()?)))
    }

    /// Applies the `--reverse`, `--limit` and `--keys-only` options to an existing scan request.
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
    /// The key whose time to live to show or change
    pub key: OsString,
    /// Set the key's time to live, counted from now; its value and revision are unchanged
    #[arg(long, value_name = "DURATION", value_parser = super::ttl, group = "change")]
    pub set: Option<Duration>,
    /// Make the key permanent; its value and revision are unchanged
    #[arg(long, group = "change")]
    pub remove: bool,
    /// Only make the change if the key is at this revision
    #[arg(long, value_name = "REVISION", requires = "change", value_parser = text::positive)]
    pub if_revision: Option<u64>,
}

impl Ttl {
    /// Runs the command, and returns the key's revision and its remaining TTL afterwards. Returns `None` if the key is
    /// absent.
    ///
    /// # Errors
    /// Returns any error from [`Client::ttl`], [`Client::renew`] or [`Client::remove_ttl`].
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

/// Increments a counter.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Incr {
    /// The counter's key; a missing key counts as 0
    pub key: OsString,
    /// The amount to add, which may be negative
    #[arg(default_value = "1", allow_negative_numbers = true, value_parser = summand)]
    pub by: i64,
    /// Fail if a decrement would take the counter below this number
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = summand)]
    pub at_least: Option<i64>,
    /// Fail if an increment would take the counter above this number
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = summand)]
    pub at_most: Option<i64>,
    /// Time to live if the key is created; an existing key keeps its current one
    #[arg(long, value_name = "DURATION", value_parser = super::ttl)]
    pub ttl: Option<Duration>,
}

impl Incr {
    /// Increments the counter and returns its new value.
    ///
    /// # Errors
    /// Returns any error from [`Client::increment`].
    pub async fn run(&self, client: &Client) -> Result<i64> {
        let mut increment = client.increment(self.key.as_encoded_bytes(), self.by).bounds(self.at_least, self.at_most);
        if let Some(ttl) = self.ttl {
            increment = increment.ttl(ttl);
        }
        increment.await
    }
}

/// Parses the amount to add to a counter, or one of the counter's bounds.
pub fn summand(text: &str) -> std::result::Result<i64, String> {
    let advice = |_| "write a whole number that fits into 64 bits, without separators, as in 1000 or -5".to_owned();
    text.trim().parse().map_err(advice)
}

/// Watches keys for changes.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Watch {
    /// Only watch keys with this prefix; put -- before a prefix that starts with -
    pub prefix: Option<OsString>,
    /// Watch only this key
    #[arg(long, conflicts_with = "prefix")]
    pub key: Option<OsString>,
    /// Resume from the token at which an earlier watch of the same keys stopped
    #[arg(long, value_name = "TOKEN", value_parser = token)]
    pub after: Option<WatchToken>,
    /// List the existing keys before watching for changes
    #[arg(long, conflicts_with = "after")]
    pub initial: bool,
    /// After missing changes, print the latest change of each changed key instead of listing all keys
    #[arg(long)]
    pub catch_up: bool,
    /// Print only keys, without their values
    #[arg(long)]
    pub keys_only: bool,
}

impl Watch {
    /// Starts the watch that the options describe.
    ///
    /// # Errors
    /// Fails if `--key` is not a valid key, or with any error from [`Client::watch`].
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
        if self.catch_up {
            watch = watch.catch_up();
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

/// Acquires a lock.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Lock {
    /// The key that represents the lock
    #[arg(allow_hyphen_values = true)]
    pub name: OsString,
    /// How long until the lock expires if its holder dies; a live holder keeps renewing it
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = super::ttl)]
    pub ttl: Duration,
    /// Maximum time to wait if the lock is already held; 0 means try only once
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = text::duration)]
    pub wait: Duration,
}

impl Lock {
    /// Acquires the lock. While it is held, the lock's key has `holder` as its value.
    ///
    /// # Errors
    /// Returns any error from [`Client::lock`].
    pub async fn take(
        &self,
        client: &Client,
        holder: String,
    ) -> Result<crate::api::operations::lock::guard::LockGuard> {
        client.lock(self.name.as_encoded_bytes()).ttl(self.ttl).wait(self.wait).value(holder).await
    }
}
