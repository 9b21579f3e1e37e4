//! Uploads checkpoint files to a backup store, and finds files that are already stored.
//!
//! A stored file's name starts with its *source*: a SHA-256 of the cluster id, the shard, the encryption recipients,
//! and the file's name, size and hash as reported by the node. So a backup can determine which files it needs before
//! reading any, and never has to spool a file locally.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    sync::{Arc, Mutex},
};

use age::{Encryptor, stream::StreamWriter};
use bytes::Bytes;
use futures_util::future::join_all;
use kv_core::{
    backup::{BACKUP_DIRECTORY, FileDescription},
    types::{ClusterId, ShardId},
};
use object_store::buffered::BufWriter;
use ring::digest::{Context, SHA256};
use tokio::io::AsyncWriteExt;

use super::{
    Store,
    failure::Cause,
    files::{DAMAGED, File, HASHES, SOURCE_DIGITS, Search, hash_name},
    keys::{self, Recipients},
    manifest::Backup,
    path,
    requests::RequestResult,
    sha256,
};
use crate::{
    backup::error::{Error, Result},
    model::poison::lock,
};

/// Part size in bytes for multipart uploads, unless the file would need more than [`PARTS_MAX`] parts. At most three
/// parts per upload are in memory.
const PART_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum number of parts in a multipart upload, kept below S3's limit of 10,000.
const PARTS_MAX: u64 = 9_000;
/// Size in bytes of the parts in which files are written and fsynced in a directory store. Fsyncing a whole file in one
/// go would stall the WAL of a node on the same disk.
const SYNCED_PART_BYTES: u64 = 2 * 1024 * 1024;

/// Tracks the files of one backup as they are uploaded to the store or reused from earlier backups.
pub(crate) struct Uploads<'a> {
    store: &'a Store,
    cluster: ClusterId,
    recipients: Recipients,
    /// Files from earlier backups that this backup can reuse if they are readable. They are keyed by a hash that
    /// identifies the original checkpoint file.
    earlier: Mutex<BTreeMap<String, File>>,
    /// Files that this backup has uploaded, or has reused and confirmed to be readable. They are keyed by a hash that
    /// identifies the original checkpoint file.
    ready: Mutex<BTreeMap<String, File>>,
    /// Multipart uploads that were dropped before completing. The store retains their parts until they are aborted.
    unfinished: Mutex<Vec<BufWriter>>,
}

/// An in-progress upload of one checkpoint file.
pub(crate) struct Upload<'a> {
    uploads: &'a Uploads<'a>,
    file: File,
    hasher: Context,
    /// The writer for the stored object. It is `None` once `finish` has started completing the upload.
    writer: Option<BufWriter>,
    encryption: Option<StreamWriter<CiphertextBuffer>>,
    encrypted: CiphertextBuffer,
}

/// A shared in-memory buffer for the ciphertext from `age`, which can't write to an async sink.
#[derive(Clone, Default)]
struct CiphertextBuffer(Arc<Mutex<Vec<u8>>>);

impl<'a> Uploads<'a> {
    pub(crate) fn new(store: &'a Store, cluster: ClusterId, recipients: &[String]) -> Result<Self> {
        let recipients = keys::recipients(recipients)?;
        let (earlier, ready, unfinished) = Default::default();
        Ok(Self { store, cluster, recipients, earlier, ready, unfinished })
    }

    pub(crate) fn recipients(&self) -> BTreeSet<String> {
        self.recipients.keys().cloned().collect()
    }

    /// Prepares a directory store for uploads, and does nothing for an object store. The caller must hold the store
    /// lock.
    pub(crate) async fn prepare(&self, search: Search) -> Result<()> {
        let preparing = self.store.in_directory("write to", move |directory| {
            if search == Search::WholeStore {
                directory.remove_partial_files()?;
            }
            directory.make_folder(BACKUP_DIRECTORY)?;
            Ok(directory.restrict_permissions())
        });
        preparing.await?.flatten().into_iter().for_each(|warning| self.store.tracker.warn(warning));
        Ok(())
    }

    /// Finds the files in the store that this backup can reuse.
    pub(crate) async fn find_earlier(&self, predecessor: Option<&Backup>, search: Search) -> Result<()> {
        let by_source = |file: File| (file.name[..SOURCE_DIGITS].to_owned(), file);
        if search == Search::Predecessor {
            let corrupt = self.store.objects_in(DAMAGED).await?;
            let files = predecessor.iter().flat_map(|backup| backup.manifest.files());
            *lock(&self.earlier) =
                files.filter(|file| !corrupt.contains_key(&file.name)).cloned().map(by_source).collect();
            return Ok(());
        }

        let files = self.store.files().await?;
        let mut usable: Vec<_> = files.usable().collect();

        // If a file has several copies, prefer the latest. The earlier copy was replaced for a reason, for example
        // because an operator distrusted it.
        let current: BTreeSet<_> =
            predecessor.iter().flat_map(|backup| backup.manifest.files()).map(|file| &file.name).collect();
        usable.sort_by_key(|file| (files.files[&file.name].last_modified, current.contains(&file.name)));
        *lock(&self.earlier) = usable.into_iter().map(by_source).collect();
        Ok(())
    }

    /// Stops tracking files that have since been deleted from the store or marked as corrupt, so that they are uploaded
    /// again.
    pub(crate) async fn forget_lost(&self) -> Result<()> {
        let files = self.store.files().await?;
        for known in [&self.earlier, &self.ready] {
            lock(known).retain(|_, file| files.may_use(file));
        }
        Ok(())
    }

    /// Returns whether the store appears to already have a copy of a node's checkpoint file.
    pub(crate) fn may_have(&self, shard: ShardId, file: &FileDescription) -> bool {
        let source = self.source(shard, file);
        [&self.ready, &self.earlier].iter().any(|known| lock(known).contains_key(&source))
    }

    /// Reuses an earlier backup's copy of a node's checkpoint file, if there is one. The copy's first byte is read as a
    /// check, because the store's listings also include objects in archival storage, which can't be read.
    pub(crate) async fn reuse(&self, shard: ShardId, file: &FileDescription) -> Result<()> {
        let source = self.source(shard, file);
        let Some(copy) = lock(&self.earlier).get(&source).cloned() else { return Ok(()) };
        let object = path(BACKUP_DIRECTORY, &copy.name);

        match self.store.read(&object, Some(0..1)).await {
            Ok(Some(_)) => _ = lock(&self.ready).insert(source.clone(), copy),
            Ok(None) => {}
            Err(failure) if failure.cause == Cause::Archived => self.store.tracker.warn(
                "the store has archived files of earlier backups, so they are sent again; keep lifecycle rules away from this path",
            ),
            Err(failure) if failure.is_refusal() => {
                self.store.tracker.warn("files of earlier backups can't be read, so they are sent again; run `kv backup verify`");
            }
            Err(failure) => return Err(failure.into()),
        }
        lock(&self.earlier).remove(&source);
        Ok(())
    }

    /// Returns this backup's stored copy of a node's checkpoint file, if it was already uploaded or reused.
    pub(crate) fn copy_of(&self, shard: ShardId, file: &FileDescription) -> Option<File> {
        lock(&self.ready).get(&self.source(shard, file)).map(|copy| File { bytes: file.bytes, ..copy.clone() })
    }

    /// Returns the names of all files that this backup has uploaded or reused so far.
    pub(crate) fn ready(&self) -> BTreeSet<String> {
        lock(&self.ready).values().map(|file| file.name.clone()).collect()
    }

    fn source(&self, shard: ShardId, FileDescription { name, bytes, hash }: &FileDescription) -> String {
        let recipients: String = self.recipients.keys().map(String::as_str).collect();
        let described = format!("{} {shard} {name} {bytes} {hash} {recipients}", self.cluster);
        sha256(described.as_bytes())[..SOURCE_DIGITS].to_owned()
    }

    pub(crate) fn begin(&self, shard: ShardId, file: &FileDescription) -> Result<Upload<'_>> {
        let name = format!("{}-{:016x}", self.source(shard, file), fastrand::u64(..));
        let part_bytes = match self.store.backend.directory {
            Some(_) => SYNCED_PART_BYTES as usize,
            None => PART_BYTES.max(file.bytes / PARTS_MAX) as usize,
        };
        let writer =
            BufWriter::with_capacity(Arc::clone(self.store.objects()), path(BACKUP_DIRECTORY, &name), part_bytes);
        let encrypted = CiphertextBuffer::default();
        let recipients = self.recipients.values().map(|key| &**key as _);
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

    /// Aborts unfinished multipart uploads to free their parts, on a best-effort basis.
    pub(crate) async fn abort_unfinished(&self) {
        let mut unfinished = std::mem::take(&mut *lock(&self.unfinished));
        join_all(unfinished.iter_mut().map(BufWriter::abort)).await;
    }
}

const IN_MEMORY: &str = "age writes to memory";

impl Upload<'_> {
    /// Appends `piece` to the file, encrypting it if the backup has recipients.
    pub(crate) async fn write(&mut self, piece: Bytes) -> RequestResult<()> {
        let Some(encryption) = &mut self.encryption else { return self.send(piece).await };
        encryption.write_all(&piece).expect(IN_MEMORY);
        self.send(self.encrypted.take()).await
    }

    async fn send(&mut self, bytes: Bytes) -> RequestResult<()> {
        if self.file.stored_bytes % SYNCED_PART_BYTES + bytes.len() as u64 >= SYNCED_PART_BYTES {
            let name = self.file.name.clone();
            self.uploads.store.in_directory("write to", move |directory| directory.sync_staged(&name)).await?;
        }
        self.hasher.update(&bytes);
        self.file.stored_bytes += bytes.len() as u64;
        let writer = self.writer.as_mut().expect("only `finish` takes it");
        // Allow for two requests: starting the multipart upload, and then uploading a part.
        self.uploads.store.wait_for("write to", 2, writer.put(bytes)).await
    }

    /// Completes the upload so that the file is durable. Then writes a marker object in `hashes/`, which records the
    /// file as complete so that later backups can reuse it.
    pub(crate) async fn finish(mut self) -> RequestResult<()> {
        if let Some(encryption) = self.encryption.take() {
            self.send(encryption.finish().expect(IN_MEMORY).take()).await?;
        }
        let store = self.uploads.store;
        let mut writer = self.writer.take().expect("it is finished once");
        // Allow for two requests: finishing the last parts, and then completing the upload.
        if let Err(failure) = store.wait_for("write to", 2, writer.shutdown()).await
            && !self.is_stored_despite_error().await
        {
            return Err(failure);
        }
        store.chown_to_owner(&path(BACKUP_DIRECTORY, &self.file.name)).await?;

        let file = File { sha256: kv_core::codec::hex(self.hasher.clone().finish().as_ref()), ..self.file.clone() };
        store.put(HASHES, &hash_name(&file), "").await?;
        lock(&self.uploads.ready).insert(file.name[..SOURCE_DIGITS].to_owned(), file);
        Ok(())
    }

    /// Checks whether an upload that reported an error actually succeeded. That can happen if the response to the
    /// completion request is lost and the store then rejects the retry. The object's name is unique, so finding the
    /// object proves that this upload succeeded.
    ///
    /// This takes `&mut self` because the writer isn't `Sync`, so a shared borrow would prevent running a backup in a
    /// spawned task.
    async fn is_stored_despite_error(&mut self) -> bool {
        let store = self.uploads.store;
        // In a directory store, a file can exist without being durable.
        if store.backend.cloud.is_none() {
            return false;
        }
        let found = store.head(&path(BACKUP_DIRECTORY, &self.file.name)).await;
        matches!(found, Ok(Some(object)) if object.size == self.file.stored_bytes)
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        lock(&self.uploads.unfinished).extend(self.writer.take());
    }
}

impl CiphertextBuffer {
    fn take(&self) -> Bytes {
        std::mem::take(&mut *lock(&self.0)).into()
    }
}

impl Write for CiphertextBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Write::write(&mut *lock(&self.0), bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
