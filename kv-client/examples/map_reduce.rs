//! Counts the words in a set of texts, scanning all shards in parallel.
//!
//! `cargo run -p kv-client --example map_reduce [URL]`

mod common;

use std::collections::BTreeMap;

use common::Failed;
use kv_client::{KeyEntry, Keys};

const TEXTS: &str = "example/texts/";

type Words = BTreeMap<String, u64>;

fn words_of(text: KeyEntry) -> Words {
    let mut words = Words::new();
    for word in String::from_utf8_lossy(&text.value).split_whitespace() {
        *words.entry(word.to_owned()).or_default() += 1;
    }
    words
}

fn add(mut all: Words, more: Words) -> Words {
    for (word, count) in more {
        *all.entry(word).or_default() += count;
    }
    all
}

// On a multi-threaded runtime, the scan partitions would also run on multiple cores.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    for (number, text) in ["to be or not to be", "to do is to be", "do be do"].into_iter().enumerate() {
        client.put(format!("{TEXTS}{number}"), text).await?;
    }

    // The shards compute these totals server-side, so no values are transferred.
    let totals = client.count(Keys::prefix(TEXTS)).await?;
    println!("{} texts of {} bytes", totals.keys, totals.value_bytes);

    let words = client.map_reduce(Keys::prefix(TEXTS), words_of, add).await?;
    println!("{:?}", words.unwrap_or_default());

    println!("{} texts deleted", client.delete_prefix(TEXTS).await?);
    Ok(())
}
