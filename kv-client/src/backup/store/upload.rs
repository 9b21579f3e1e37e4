//! Writes checkpoint files to a store, finds those that it has, and removes them.
//!
//! A file's name begins with its *source*: a SHA-256 of the cluster, the shard, the recipients, and the name, size and
//! hash that the node tells. So a backup knows which files it needs before it reads any, and spools none.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    sync::{Arc, Mutex},
};

use age::{Encryptor, stream::StreamWriter};
use bytes::Bytes;
use futures_util::future::join_all;
use kv_client::admin::backup_calls::lock;
use kv_core::{
    backup::{BACKUP_DIRECTORY, FileDescription},
    types::{ClusterId, ShardId},
};
use object_store::buffered::BufWriter;
use ring::digest::{Context, SHA256};
use tokio::{io::AsyncWriteExt, task::spawn_blocking};

use super::{Store, is_hex, lock::Lock, manifest::File, path, sha256};
use crate::backup::error::{Error, Result};

pub(super) const HASHES: &str = "hashes";
/// Bytes of one part of an upload, unless the file would have more than [`PARTS_MAX`]. Three are in memory at most.
const PART_BYTES: u64 = 8 * 1024 * 1024;
/// S3 takes 10,000.
const PARTS_MAX: u64 = 9_000;
/// A file in a directory is written and synced in such parts. One sync of it all would stall a node's log on the same disk.
const SYNCED_PART_BYTES: u64 = 2 * 1024 * 1024;

type Recipient = Box<dyn age::Recipient + Send + Sync>;

/// The files of one backup, on their way into a store.
pub(crate) struct Uploads<'a> {
    store: &'a Store,
    cluster: ClusterId,
    pub(crate) recipients: BTreeMap<String, Recipient>,
    /// The complete files in the store, by their source.
    known: Mutex<BTreeMap<String, File>>,
    /// Uploads that were dropped. The store keeps their parts until they are aborted.
    unfinished: Mutex<Vec<BufWriter>>,
}

/// One file on its way.
pub(crate) struct Upload<'a> {
    uploads: &'a Uploads<'a>,
    file: File,
    hasher: Context,
    /// `None` once it is being completed.
    writer: Option<BufWriter>,
    encryption: Option<StreamWriter<Encrypted>>,
    encrypted: Encrypted,
}

/// The output of `age`, which writes to no asynchronous sink.
#[derive(Clone, Default)]
struct Encrypted(Arc<Mutex<Vec<u8>>>);

impl<'a> Uploads<'a> {
    pub(crate) fn new(store: &'a Store, cluster: ClusterId, recipients: &[String]) -> Result<Self> {
        // It does not repeat the text, which may be a secret key.
        let wrong = || Error::Invalid("a recipient is a public key, age1..., as `age-keygen -y` prints it".to_owned());
        let parse = |text: &String| Ok((text.to_lowercase(), recipient(text).ok_or_else(wrong)?));
        let recipients = recipients.iter().map(parse).collect::<Result<_>>()?;
        Ok(Self { store, cluster, recipients, known: Mutex::default(), unfinished: Mutex::default() })
    }

    /// Finds the complete files in the store. One that is missing or has another size by now is sent again.
    pub(crate) async fn look(&self) -> Result<()> {
        let (files, hashes) = (self.store.objects_in(BACKUP_DIRECTORY).await?, self.store.objects_in(HASHES).await?);
        let is_there = |file: &File| files.get(&file.name).is_some_and(|object| object.size == file.stored_bytes);
        let complete = hashes.keys().filter_map(|name| file_of_hash(name)).filter(is_there);
        *lock(&self.known) = complete.map(|file| (file.name[..32].to_owned(), file)).collect();
        Ok(())
    }

    /// The store's copy of a node's file.
    pub(crate) fn copy_of(&self, shard: ShardId, file: &FileDescription) -> Option<File> {
        lock(&self.known).get(&self.source(shard, file)).map(|copy| File { bytes: file.bytes, ..copy.clone() })
    }

    fn source(&self, shard: ShardId, FileDescription { name, bytes, hash }: &FileDescription) -> String {
        let recipients: String = self.recipients.keys().map(String::as_str).collect();
        sha256(format!("{} {shard} {name} {bytes} {hash} {recipients}", self.cluster).as_bytes())[..32].to_owned()
    }

    pub(crate) fn begin(&self, shard: ShardId, file: &FileDescription) -> Result<Upload<'_>> {
        let name = format!("{}-{:016x}", self.source(shard, file), fastrand::u64(..));
        let part_bytes = match self.store.directory {
            Some(_) => SYNCED_PART_BYTES as usize,
            None => PART_BYTES.max(file.bytes / PARTS_MAX) as usize,
        };
        let writer =
            BufWriter::with_capacity(Arc::clone(&self.store.objects), path(BACKUP_DIRECTORY, &name), part_bytes);
        let (encrypted, recipients) = (Encrypted::default(), self.recipients.values().map(|key| &**key as _));
        let encryptor = (!self.recipients.is_empty()).then(|| Encryptor::with_recipients(recipients)).transpose();
        let encryptor = encryptor.map_err(|error| Error::Invalid(format!("can't encrypt: {error}")))?;
        Ok(Upload {
            uploads: self,
            file: File { name, bytes: file.bytes, stored_bytes: 0, sha256: String::new() },
            hasher: Context::new(&SHA256),
            writer: Some(writer.with_max_concurrency(2)),
            encryption: encryptor.map(|encryptor| encryptor.wrap_output(encrypted.clone()).expect(IN_MEMORY)),
            encrypted,
        })
    }

    /// Frees the parts of unfinished uploads, as far as the store allows it.
    pub(crate) async fn abort_unfinished(&self) {
        let mut unfinished = std::mem::take(&mut *lock(&self.unfinished));
        join_all(unfinished.iter_mut().map(BufWriter::abort)).await;
    }
}

#[expect(deprecated, reason = "`age-keygen` makes such keys unless it is told otherwise")]
fn recipient(text: &str) -> Option<Recipient> {
    let classic = text.parse::<age::x25519::Recipient>().map(|key| Box::new(key) as _);
    classic.or_else(|_| text.parse::<age::pq::Recipient>().map(|key| Box::new(key) as _)).ok()
}

const IN_MEMORY: &str = "age writes to memory";

impl Upload<'_> {
    /// Appends the next piece.
    pub(crate) async fn write(&mut self, piece: Bytes) -> Result<()> {
        let Some(encryption) = &mut self.encryption else { return self.send(piece).await };
        encryption.write_all(&piece).expect(IN_MEMORY);
        self.send(self.encrypted.take()).await
    }

    async fn send(&mut self, bytes: Bytes) -> Result<()> {
        if self.file.stored_bytes % SYNCED_PART_BYTES + bytes.len() as u64 >= SYNCED_PART_BYTES {
            self.sync_parts().await?;
        }
        self.hasher.update(&bytes);
        self.file.stored_bytes += bytes.len() as u64;
        let writer = self.writer.as_mut().expect("only `finish` takes it");
        self.uploads.store.ask("write to", writer.put(bytes)).await
    }

    /// Syncs what a directory has of the file so far. `object_store` stages it under this name, from its first part on.
    async fn sync_parts(&mut self) -> Result<()> {
        let store = self.uploads.store;
        let Some(directory) = &store.directory else { return Ok(()) };
        let staged = directory.join(BACKUP_DIRECTORY).join(format!("{}#1", self.file.name));
        let syncing = spawn_blocking(move || std::fs::File::open(staged).map_or(Ok(()), |file| file.sync_data()));
        store.ask("write to", async { syncing.await? }).await
    }

    /// Makes the file durable, and then says that it is complete.
    pub(crate) async fn finish(mut self) -> Result<()> {
        if let Some(encryption) = self.encryption.take() {
            self.send(encryption.finish().expect(IN_MEMORY).take()).await?;
        }
        let (store, mut writer) = (self.uploads.store, self.writer.take().expect("it is finished once"));
        store.ask("write to", writer.shutdown()).await?;
        let file = File { sha256: kv_core::codec::hex(self.hasher.clone().finish().as_ref()), ..self.file.clone() };
        store.put(&path(HASHES, &format!("{}-{}-{}", file.name, file.stored_bytes, file.sha256)), Vec::new()).await?;
        lock(&self.uploads.known).insert(file.name[..32].to_owned(), file);
        Ok(())
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        lock(&self.uploads.unfinished).extend(self.writer.take());
    }
}

impl Store {
    /// Removes all other files.
    pub(super) async fn remove_files_but(&self, needed: &BTreeSet<String>, store_lock: &Lock<'_>) -> Result<()> {
        for folder in [HASHES, BACKUP_DIRECTORY] {
            for (name, object) in self.objects_in(folder).await? {
                let name = file_of_hash(&name).map_or(name, |file| file.name);
                if is_file_name(&name) && !needed.contains(&name) {
                    store_lock.remove(&object.location).await?;
                }
            }
        }
        Ok(())
    }
}

pub(super) fn is_file_name(name: &str) -> bool {
    name.split_once('-').is_some_and(|(source, random)| is_hex(source, 32) && is_hex(random, 16))
}

/// The file that a name in `hashes/` tells of, without its size on the node.
pub(super) fn file_of_hash(name: &str) -> Option<File> {
    let (rest, sha256) = name.rsplit_once('-').filter(|(_, sha256)| is_hex(sha256, 64))?;
    let (name, stored_bytes) = rest.rsplit_once('-').filter(|(name, _)| is_file_name(name))?;
    Some(File { name: name.to_owned(), bytes: 0, stored_bytes: stored_bytes.parse().ok()?, sha256: sha256.to_owned() })
}

impl Encrypted {
    fn take(&self) -> Bytes {
        std::mem::take(&mut *lock(&self.0)).into()
    }
}

impl Write for Encrypted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Write::write(&mut *lock(&self.0), bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
