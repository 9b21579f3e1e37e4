//! Removes a directory only if it is empty, while other callers may be creating files in it. A transaction can't
//! protect a scan, so a *seal* key detects any file that is created between the scan and the removal.
//!
//! `cargo run -p kv-client --example sealed_directory [URL]`

mod common;

use common::Failed;
use kv_client::{Client, ErrorKind, KeyPath, Result, Revision, Transaction};

struct Directory {
    /// The key that exists for as long as the directory does.
    key: KeyPath,
    /// The prefix of the keys of the directory's files.
    files: KeyPath,
    /// A key that is only written before a removal. If it is unchanged, no file was created since then.
    seal: KeyPath,
}

impl Directory {
    fn new(name: &str) -> Self {
        let path = |kind: &str| KeyPath::new("example").part(kind).part(name);
        Self { key: path("directory"), files: path("file"), seal: path("seal") }
    }

    /// Creates a file, or returns `false` if the directory doesn't exist. Concurrent calls normally only read the keys
    /// that they share, so they run in parallel.
    async fn create_file(&self, client: &Client, name: &str) -> Result<bool> {
        let create = client.transaction(async |txn| {
            if txn.get(&self.key).await?.is_none() {
                return Ok(false);
            }
            if txn.get(&self.seal).await?.is_some() {
                txn.delete(&self.seal);
            }
            txn.put(self.files.clone().part(name), "");
            Ok(true)
        });
        create.await
    }

    /// Removes the directory, or returns `false` if it contains files.
    async fn remove(&self, client: &Client) -> Result<bool> {
        loop {
            let Some(seal) = self.seal_if_empty(client).await? else { return Ok(false) };
            if self.remove_if_sealed(client, seal).await? {
                return Ok(true);
            }
        }
    }

    /// Seals the directory, and returns the seal's revision if the directory is empty.
    async fn seal_if_empty(&self, client: &Client) -> Result<Option<Revision>> {
        // Reuse an existing seal, because concurrent removals could otherwise keep invalidating each other's seals.
        let seal = match client.put(&self.seal, "").if_absent().await {
            Ok(receipt) => receipt.revision.expect("a conditional write is sync, so it has a revision"),
            Err(error) => error.current().ok_or(error)?,
        };
        let files = client.scan_prefix(&self.files).limit(1).await?;
        Ok(files.is_empty().then_some(seal))
    }

    /// Removes the directory, or returns `false` if its seal no longer has the revision `seal`.
    async fn remove_if_sealed(&self, client: &Client, seal: Revision) -> Result<bool> {
        let removal = Transaction::new().require(&self.seal, seal).delete(&self.seal).delete(&self.key);
        match client.transact(removal).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(false),
            result => result.map(|_| true),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::result::Result<(), Failed> {
    let client = common::client().await?;
    let directory = Directory::new("tmp");
    client.delete_prefix(&directory.files).await?;
    client.put(&directory.key, "").await?;

    // Exactly one of the two succeeds.
    let (removed, created) = tokio::try_join!(directory.remove(&client), directory.create_file(&client, "notes"))?;
    println!("directory removed: {removed}, file created: {created}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_client::testing::MemoryKv;

    use super::*;

    async fn empty_directory() -> Result<(Client, Directory)> {
        let client = MemoryKv::new().client();
        let directory = Directory::new("tmp");
        client.put(&directory.key, "").await?;
        Ok((client, directory))
    }

    #[tokio::test]
    async fn a_file_created_after_the_scan_prevents_the_removal() -> Result<()> {
        let (client, directory) = empty_directory().await?;
        let seal = directory.seal_if_empty(&client).await?.expect("the directory is empty");
        assert!(directory.create_file(&client, "notes").await?);

        assert!(!directory.remove_if_sealed(&client, seal).await?);
        assert!(!directory.remove(&client).await?);
        assert!(client.get(&directory.key).await?.is_some());
        Ok(())
    }

    #[tokio::test]
    async fn removals_share_a_seal_and_no_file_is_created_afterwards() -> Result<()> {
        let (client, directory) = empty_directory().await?;
        let seal = directory.seal_if_empty(&client).await?;
        assert_eq!(directory.seal_if_empty(&client).await?, seal);

        assert!(directory.remove(&client).await?);
        assert!(!directory.create_file(&client, "notes").await?);
        assert_eq!(client.scan_prefix("example/").await?, []);
        Ok(())
    }
}
