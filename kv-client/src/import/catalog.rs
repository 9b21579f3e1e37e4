//! Determines which topics and blobs are complete in a backup, before any of their keys are written.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_core::{
    range::BLOBS,
    topic::{Name, TOPICS},
};

use super::{blob_left_out, topic_exists, topic_incomplete};
use crate::{
    api::{
        client::Client,
        topics::{
            import::{TopicImport, TopicParts},
            record_key::TopicKey,
        },
    },
    blobs::import::MISSING_PIECES,
    model::{
        blob::{Blob, BlobKey, UploadId},
        error::Result,
    },
};

/// Maximum number of concurrent blob lookups when comparing a backup with the cluster.
const CONCURRENT_LOOKUPS_MAX: usize = 64;

/// An inventory of the topics and blobs in a backup or export. It also tracks which of their keys are selected to be
/// restored.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    topics: BTreeMap<Name, TopicKeys>,
    buckets: BTreeMap<String, BucketKeys>,
}

#[derive(Debug, Default)]
struct TopicKeys {
    parts: TopicParts,
    selected: u64,
}

#[derive(Debug, Default)]
struct BucketKeys {
    /// The blobs that are selected to be restored. A blob is selected through its manifest key, which implicitly
    /// selects the keys that hold its data.
    selected: Vec<Blob>,
    uploads: BTreeMap<UploadId, UploadKeys>,
}

#[derive(Debug, Default)]
struct UploadKeys {
    pieces: u64,
    has_selected_pieces: bool,
    /// Whether the backup has a record that refers to this upload's data: either a blob's manifest, or the record that
    /// tracks an unfinished or obsolete upload.
    is_referenced: bool,
}

/// The topics and blobs that a restore will write. Also records which of them are missing from the cluster, and which
/// would overwrite existing data.
#[derive(Debug, Default)]
pub(crate) struct Chosen {
    topics: BTreeMap<Name, u64>,
    /// The blobs to write, keyed by bucket name and upload id.
    blobs: BTreeMap<(String, UploadId), Blob>,
    /// Total number of keys in the topics and blobs that are to be restored and don't exist in the cluster.
    pub(crate) missing_keys: u64,
    /// Total number of keys in the blobs that the restore skips because the cluster already has a different blob under
    /// the same name. Blobs are only skipped for this reason if `compare` is called with `only_missing`.
    pub(crate) present_keys: u64,
    /// The manifest keys of the cluster's blobs that the restore would overwrite.
    pub(crate) overwritten: BTreeSet<Bytes>,
    /// A human-readable message for each topic or blob that was selected but can't be written.
    pub(crate) left_out: Vec<String>,
}

impl Catalog {
    /// Adds one entry of a backup or export to the catalog. Returns whether the entry is [part of a topic or
    /// blob](super::is_part).
    pub(crate) fn note(&mut self, key: &[u8], value: &Bytes, is_selected: bool) -> bool {
        if let Some((name, role)) = TopicKey::of(key, value) {
            let topic = self.topics.entry(name).or_default();
            topic.parts.record(&role, value);
            topic.selected += u64::from(is_selected);
            return true;
        }

        let Some((name, role)) = BlobKey::of(key, value) else { return false };
        let bucket = self.buckets.entry(name.to_owned()).or_default();
        match role {
            BlobKey::Manifest(blob) => {
                bucket.uploads.entry(blob.upload).or_default().is_referenced = true;
                bucket.selected.extend(is_selected.then_some(blob));
            }
            BlobKey::Registration(upload) => bucket.uploads.entry(upload).or_default().is_referenced = true,
            BlobKey::Piece(upload, _) => {
                let upload = bucket.uploads.entry(upload).or_default();
                upload.pieces += 1;
                upload.has_selected_pieces |= is_selected;
            }
            BlobKey::Timer(_) => {}
        }
        true
    }

    /// Returns the topics and blobs to restore: those that are selected and complete. Any that are selected but
    /// incomplete are reported in the result's `left_out` field.
    pub(crate) fn choose(self) -> Chosen {
        let mut chosen = Chosen::default();
        for (name, TopicKeys { parts, selected }) in self.topics.into_iter().filter(|(_, topic)| topic.selected > 0) {
            if selected < parts.keys {
                let advice = format!("select all of it with the prefix {TOPICS}{name}/");
                chosen
                    .left_out
                    .push(format!("the topic {name} is left out, since only a part of it is chosen; {advice}"));
            } else if let Some(missing) = parts.missing_part(&name, false) {
                chosen.left_out.push(topic_incomplete(&name, &missing));
            } else {
                chosen.topics.insert(name, parts.keys);
            }
        }

        for (bucket, keys) in self.buckets {
            chosen.left_out.extend(keys.pieces_left_out(&bucket));
            for blob in keys.selected {
                if keys.uploads[&blob.upload].pieces < blob.pieces() {
                    chosen.left_out.push(blob_left_out(&bucket, &blob.name, MISSING_PIECES));
                } else {
                    chosen.blobs.insert((bucket.clone(), blob.upload), blob);
                }
            }
        }
        chosen
    }
}

impl BucketKeys {
    /// Returns a warning if the restore will skip blob data that was selected, because the manifest of its blob is
    /// missing or not selected. Data that was already garbage in the source cluster is not expected to have a manifest.
    fn pieces_left_out(&self, bucket: &str) -> Option<String> {
        let mut selected = self.uploads.values().filter(|upload| upload.has_selected_pieces);
        if let unnamed @ 1.. = selected.clone().filter(|upload| !upload.is_referenced).count() {
            return Some(format!("blobs without their names are left out of the bucket {bucket}: {unnamed}"));
        }
        let advice = format!("choose a blob by its key, {BLOBS}{bucket}/o/NAME");
        (self.selected.is_empty() && selected.next().is_some())
            .then(|| format!("pieces without their blobs are left out of the bucket {bucket}; {advice}"))
    }
}

impl Chosen {
    /// Compares the topics and blobs to be restored with the cluster's contents, and excludes topics that already
    /// exist. If `only_missing` is set, also excludes each blob for which the cluster has a different blob of the same
    /// name.
    pub(crate) async fn compare(&mut self, client: &Client, only_missing: bool) -> Result<()> {
        for (name, keys) in std::mem::take(&mut self.topics) {
            if !TopicImport::new(client, name.clone(), false).exists().await? {
                self.missing_keys += keys;
                self.topics.insert(name, keys);
            } else {
                self.left_out.push(topic_exists(&name));
            }
        }

        let look_up = |((bucket, _), blob): ((String, UploadId), Blob)| async move {
            client.blobs(&bucket).head(&blob.name).await.map(|present| (bucket, blob, present))
        };
        let mut found =
            stream::iter(std::mem::take(&mut self.blobs)).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS_MAX);
        while let Some((bucket, blob, present)) = found.try_next().await? {
            match present {
                None => self.missing_keys += 1 + blob.pieces(),
                // The cluster has the same blob. Write its pieces anyway, since the cluster may have lost some.
                Some(present) if present.upload == blob.upload => {}
                Some(_) if only_missing => {
                    self.present_keys += 1 + blob.pieces();
                    continue;
                }
                Some(_) => _ = self.overwritten.insert(format!("{BLOBS}{bucket}/o/{}", blob.name).into()),
            }
            self.blobs.insert((bucket, blob.upload), blob);
        }
        Ok(())
    }

    /// Returns the total number of keys in the topics and blobs to be restored.
    pub(crate) fn keys(&self) -> u64 {
        self.topics.values().sum::<u64>() + self.blobs.values().map(|blob| 1 + blob.pieces()).sum::<u64>()
    }

    /// Returns whether the restore includes any blobs. If so, their pieces may be in any shard.
    pub(crate) fn has_blobs(&self) -> bool {
        !self.blobs.is_empty()
    }

    /// Returns whether an entry belongs to a topic or blob that will be restored. Returns `None` for an ordinary key,
    /// which is not part of any topic or blob.
    pub(crate) fn has(&self, key: &[u8], value: &Bytes) -> Option<bool> {
        if let Some((name, _)) = TopicKey::of(key, value) {
            return Some(self.topics.contains_key(&name));
        }
        let (bucket, role) = BlobKey::of(key, value)?;
        let upload = match role {
            BlobKey::Manifest(blob) => blob.upload,
            BlobKey::Piece(upload, _) => upload,
            // Registrations and timers track the source's garbage, which no blob needs.
            BlobKey::Registration(_) | BlobKey::Timer(_) => return Some(false),
        };
        Some(self.blobs.contains_key(&(bucket.to_owned(), upload)))
    }
}
