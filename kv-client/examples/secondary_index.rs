//! Maintains two secondary indexes on user records: a unique index by email address, and a non-unique index by city.
//! One transaction changes a record together with its index entries, so they always agree.
//!
//! `cargo run -p kv-client --example secondary_index [URL]`
//!
//! The example is also an application for `kv-test chaos`. With `careful` it passes. With `careless` it makes the same
//! changes as separate writes, and fails.
//!
//! `kv-test chaos --verify 'secondary_index verify' -- secondary_index careful`

mod common;

use std::{
    collections::BTreeMap,
    env,
    time::{Duration, UNIX_EPOCH},
};

use common::Failed;
use futures_util::future::try_join_all;
use kv_client::{Bytes, Client, Entry, KeyPath, Keys};

#[derive(Debug)]
struct User {
    email: String,
    city: String,
}

impl User {
    fn new(email: &str, city: &str) -> Self {
        Self { email: email.to_owned(), city: city.to_owned() }
    }

    fn encode(&self) -> String {
        format!("{}\n{}", self.email, self.city)
    }

    fn decode(text: &str) -> Result<Self, Failed> {
        let (email, city) = text.split_once('\n').ok_or("a record is malformed")?;
        Ok(Self::new(email, city))
    }

    fn from_entry(entry: Option<Entry>) -> Result<Option<Self>, Failed> {
        entry.map(|entry| Self::decode(entry.text()?)).transpose()
    }
}

/// Returns the prefix that the records share with their indexes, so that a restore or an undo covers all of them.
fn root() -> KeyPath {
    KeyPath::new("example").part("users")
}

fn record_key(id: u64) -> KeyPath {
    root().part("record").part(id)
}

/// Returns the key in the unique index, whose value is the user's id.
fn email_key(email: &str) -> KeyPath {
    root().part("email").part(email)
}

/// Returns the prefix of a city's entries, which end with the user's id. The tag keeps them in one shard.
fn city_prefix(city: &str) -> KeyPath {
    root().part("city").tag(city)
}

/// Creates or changes a user. Returns `false`, and changes nothing, if another user has the email address.
async fn save(client: &Client, id: u64, user: &User) -> Result<bool, Failed> {
    let save = client.try_transaction(async |txn| {
        if let Some(owner) = txn.get(email_key(&user.email)).await?
            && owner.text()? != id.to_string()
        {
            return Ok(false);
        }

        // If a field is unchanged, the put below replaces the delete of its index entry.
        if let Some(old) = User::from_entry(txn.get(record_key(id)).await?)? {
            txn.delete(email_key(&old.email));
            txn.delete(city_prefix(&old.city).part(id));
        }
        txn.put(record_key(id), user.encode());
        txn.put(email_key(&user.email), id.to_string());
        txn.put(city_prefix(&user.city).part(id), "");
        Ok(true)
    });
    save.await
}

async fn find_by_email(client: &Client, email: &str) -> Result<Option<User>, Failed> {
    let Some(owner) = client.get(email_key(email)).await? else { return Ok(None) };
    let user = User::from_entry(client.get(record_key(owner.text()?.parse()?)).await?)?;
    // The record may have changed since the index was read, so check the field again.
    Ok(user.filter(|user| user.email == email))
}

async fn find_by_city(client: &Client, city: &str) -> Result<Vec<User>, Failed> {
    let mut users = Vec::new();
    for entry in client.scan_prefix(city_prefix(city)).await? {
        let user = User::from_entry(client.get(record_key(id_in(&entry.key)?)).await?)?;
        users.extend(user.filter(|user| user.city == city));
    }
    Ok(users)
}

fn id_in(key: &[u8]) -> Result<u64, Failed> {
    Ok(KeyPath::parts_of(key)?.last().and_then(|id| id.integer()).ok_or("a key doesn't end with an id")?)
}

/// Checks in a snapshot that the index entries match the records exactly, and returns the number of users.
async fn verify(client: &Client) -> Result<usize, Failed> {
    let snapshot = client.snapshot(Keys::prefix(root())).await?;
    let entries = snapshot.scan(Keys::prefix(root())).await?;
    snapshot.close().await?;

    let record_keys = Keys::prefix(root().part("record"));
    let (records, index): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| record_keys.contains(&entry.key));
    let mut index: BTreeMap<_, _> = index.into_iter().map(|entry| (entry.key, entry.value)).collect();
    for record in &records {
        let id = id_in(&record.key)?;
        let user = User::decode(record.text()?)?;
        for (key, value) in
            [(email_key(&user.email), id.to_string()), (city_prefix(&user.city).part(id), String::new())]
        {
            if index.remove(key.as_ref()) != Some(Bytes::from(value)) {
                return Err(format!("the index entry {key} of user {id} is missing or wrong").into());
            }
        }
    }
    match index.len() {
        0 => Ok(records.len()),
        orphans => Err(format!("{orphans} index entries match no record").into()),
    }
}

/// Makes the same changes as [`save`] without a transaction. A failure or a concurrent writer corrupts the indexes.
async fn save_carelessly(client: &Client, id: u64, user: &User) -> Result<bool, Failed> {
    if let Some(owner) = client.get(email_key(&user.email)).await?
        && owner.text()? != id.to_string()
    {
        return Ok(false);
    }

    if let Some(old) = User::from_entry(client.get(record_key(id)).await?)? {
        client.delete(email_key(&old.email)).await?;
        client.delete(city_prefix(&old.city).part(id)).await?;
    }
    client.put(record_key(id), user.encode()).await?;
    client.put(email_key(&user.email), id.to_string()).await?;
    client.put(city_prefix(&user.city).part(id), "").await?;
    Ok(true)
}

/// Gives a few users random addresses and cities until `kv-test chaos` stops injecting faults.
async fn churn(client: &Client, is_careful: bool) -> Result<(), Failed> {
    let end = Duration::from_secs(env::var("KV_TEST_END")?.parse()?);
    while UNIX_EPOCH.elapsed()? < end {
        let id = fastrand::u64(..20);
        let user = User::new(&format!("{}@example.com", fastrand::u8(..200)), &format!("city {}", fastrand::u8(..50)));
        let saved = if is_careful { save(client, id, &user).await } else { save_carelessly(client, id, &user).await };
        match saved {
            Err(error) if !error.downcast_ref().is_some_and(kv_client::Error::may_pass) => return Err(error),
            _ => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    if let Some(mode @ ("careful" | "careless" | "verify")) = env::args().nth(1).as_deref() {
        let client = Client::connect(env::var("KV_ENDPOINTS")?).await?;
        if mode != "verify" {
            return try_join_all((0..8).map(|_| churn(&client, mode == "careful"))).await.map(drop);
        }
        return match verify(&client).await? {
            0 => Err("no user was saved".into()),
            _ => Ok(()),
        };
    }

    let client = common::client().await?;
    save(&client, 1, &User::new("ada@example.com", "London")).await?;
    save(&client, 2, &User::new("bob@example.com", "Paris")).await?;
    save(&client, 1, &User::new("ada@example.com", "Paris")).await?;
    println!("a second ada is accepted: {}", save(&client, 3, &User::new("ada@example.com", "Rome")).await?);
    println!("by email: {:?}", find_by_email(&client, "ada@example.com").await?);
    println!("in Paris: {:?}", find_by_city(&client, "Paris").await?);
    println!("the indexes match all {} records", verify(&client).await?);
    Ok(())
}
