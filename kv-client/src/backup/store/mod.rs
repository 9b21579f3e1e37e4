//! The backup store: a local directory, or a prefix in an object store.
//!
//! | object | contents |
//! |---|---|
//! | `backups/TIME-ID.json` | A [`manifest`]. It is written last, and a backup only exists once its manifest does |
//! | `order/ID-MILLIS` | Empty. Sorts this backup at the given time in the [`listing`], because an earlier backup has a later date |
//! | `protected/ID` | Empty. This backup is kept until it is removed by id |
//! | `files/SOURCE-RANDOM` | A checkpoint file, optionally encrypted. See [`upload`] and [`download`] |
//! | `hashes/SOURCE-RANDOM-BYTES-SHA256` | Empty. Marks the file as complete, so that later backups can reuse it |
//! | `damaged/SOURCE-RANDOM` | Empty. A reader found this file to be corrupt, so later backups don't reuse it |
//! | `orphans/HASH` | The names of the files that a backup found in a store without manifests. See [`orphans`] |
//! | `orphans/none` | Empty. The store was empty, and its first backup hasn't completed yet |
//! | `orphans/ended` | Empty. Cancels `orphans/none` in a store that permits neither deleting nor replacing it |
//! | `running/HOLDERNUMBER` | A marker of the [`lock`] held by a backup or prune |
//! | `running/pin-ID-RANDOM` | Empty. A restore is reading this backup, so [`prune`] keeps it |
//!
//! Invariant: files and manifests are never overwritten, and objects whose names don't match these patterns are never
//! deleted.

mod cloud;
mod directory;
pub(super) mod download;
pub(super) mod failure;
pub(super) mod files;
mod find;
#[cfg(test)]
mod fuzz;
mod keys;
pub(super) mod listing;
pub(super) mod lock;
pub(super) mod manifest;
mod orphans;
pub(super) mod predecessor;
pub(super) mod prune;
mod requests;
pub(super) mod retention;
mod transient;
pub(super) mod upload;
pub(super) mod window;

use std::{
    collections::BTreeMap,
    fmt,
    num::NonZeroUsize,
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use kv_common::{
    mounts::missing_mount,
    text::{pasted::check_path, shown},
};
use object_store::{ObjectStore, local::LocalFileSystem, path::Path};
use reqwest::Url;

use self::{
    cloud::{Cloud, Vendor},
    directory::Directory,
    keys::Identities,
    listing::MANIFESTS,
    requests::on_disk,
};
use super::{
    error::{Error, Result},
    tracker::Tracker,
};

/// The default for [`StoreOptions::jobs`].
pub const JOBS_DEFAULT: NonZeroUsize = NonZeroUsize::new(4).expect("it is not 0");
/// Maximum store timeout. Longer timeouts are clamped to this value, so that deadlines can't overflow.
const TIMEOUT_MAX: Duration = Duration::from_hours(365 * 24);

/// Options for opening a backup store.
#[derive(Clone)]
#[non_exhaustive]
pub struct StoreOptions {
    /// Object store settings, keyed by environment variable name, such as `AWS_ENDPOINT`. They take precedence over the
    /// environment.
    pub settings: BTreeMap<String, String>,
    /// Timeout for each request to the store, including retries. The default is two minutes. An outage shorter than
    /// this doesn't cause any call to fail.
    pub timeout: Duration,
    /// The contents of an `age` identity file, used to decrypt encrypted backups.
    pub identities: String,
    /// Number of shards to verify or restore concurrently. Each shard uses one thread and about 50 MiB of memory.
    pub jobs: NonZeroUsize,
    /// Reports the progress of operations on the store, and can interrupt them.
    pub tracker: Tracker,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            settings: BTreeMap::new(),
            timeout: Duration::from_mins(2),
            identities: String::new(),
            jobs: JOBS_DEFAULT,
            tracker: Tracker::default(),
        }
    }
}

/// A backup store: a directory or object store location that holds backups.
#[derive(Clone)]
pub struct Store {
    backend: Arc<StoreBackend>,
    /// The store's URL, for use in messages.
    pub(super) url: Arc<str>,
    timeout: Duration,
    identities: Identities,
    pub(super) jobs: usize,
    pub(super) tracker: Tracker,
}

struct StoreBackend {
    objects: Arc<dyn ObjectStore>,
    directory: Option<Arc<Directory>>,
    cloud: Option<Cloud>,
    /// A second client for the same bucket, which sends checksums with its uploads. It is created once the bucket turns
    /// out to require checksums.
    with_checksums: OnceLock<Arc<dyn ObjectStore>>,
    /// Whether a request failed because the store was full.
    was_full: AtomicBool,
    /// Whether a backup was rejected because its nodes were left out of a recovery.
    is_source_abandoned: AtomicBool,
    /// Whether a read's response showed that the bucket is versioned, and so retains deleted objects.
    is_versioned: AtomicBool,
}

impl StoreBackend {
    fn of(objects: Arc<dyn ObjectStore>) -> Self {
        Self {
            objects,
            directory: None,
            cloud: None,
            with_checksums: OnceLock::new(),
            was_full: AtomicBool::new(false),
            is_source_abandoned: AtomicBool::new(false),
            is_versioned: AtomicBool::new(false),
        }
    }
}

impl Store {
    /// Opens the backup store at `url`, which is either a path or a URL starting with `file://`, `s3://`, `gs://` or
    /// `az://`.
    ///
    /// Object stores take their credentials from the `AWS_*`, `GOOGLE_*` or `AZURE_*` environment variables. Opening an
    /// object store installs ring as the process's default rustls crypto provider, unless one is already installed.
    ///
    /// # Errors
    /// Fails with `Invalid` if the URL, a setting or an identity is invalid, or with `Store` if the directory doesn't
    /// exist.
    pub async fn open(url: &str, options: StoreOptions) -> Result<Self> {
        Self::new(url, options, false).await
    }

    /// Opens a backup store like [`Self::open`], but creates the directory if it doesn't exist, with access for its
    /// owner only.
    ///
    /// # Errors
    /// Same as [`Self::open`]. Also fails with `Store` if the directory belongs on a file system in `/etc/fstab` that
    /// isn't mounted.
    pub async fn create(url: &str, options: StoreOptions) -> Result<Self> {
        Self::new(url, options, true).await
    }

    async fn new(url: &str, options: StoreOptions, may_create: bool) -> Result<Self> {
        let StoreOptions { settings, timeout, identities, jobs, tracker } = options;
        let timeout = timeout.min(TIMEOUT_MAX);
        let identities = keys::identities(&identities)?;
        let address = parse(url)?;
        let url = shown(url.as_bytes());

        let place = match address {
            Address::Directory(path) => {
                let tracker_of_thread = tracker.clone();
                let opening = move || {
                    (!path.is_file()).then(|| open_directory(&path, may_create, &tracker_of_thread)).transpose()
                };
                let opened =
                    tracker.run(async { Ok(on_disk(&format!("open {url}"), timeout, opening).await?) }).await?;
                let advice = "name the directory that `kv backup` wrote to; for an export, use `kv import`";
                opened.ok_or_else(|| Error::Invalid(format!("{url} is a file, and not a backup store; {advice}")))?
            }
            Address::Cloud(vendor, url) => {
                let cloud = Cloud::new(vendor, url, std::env::vars_os().collect(), settings, timeout)?;
                let objects = cloud.open(false)?;
                StoreBackend { cloud: Some(cloud), ..StoreBackend::of(objects) }
            }
        };
        Ok(Self { backend: Arc::new(place), url: url.into(), timeout, identities, jobs: jobs.get(), tracker })
    }
}

/// Prints only the store's URL, so that no secrets are revealed. The `Debug` output of `StoreOptions` omits them too.
impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.url).finish()
    }
}

impl fmt::Debug for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreOptions").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

enum Address {
    Directory(PathBuf),
    Cloud(Vendor, Url),
}

fn parse(text: &str) -> Result<Address> {
    // Don't include the URL in the error, since it may contain a password.
    let wrong = || {
        let forms = "a directory, file:///PATH, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH";
        Error::Invalid(format!(
            "the place of backups is {forms}; credentials and an endpoint come from environment variables"
        ))
    };
    // A URL with a missing slash must not be mistaken for a directory.
    if !text.is_empty() && !text.split('/').next().is_some_and(|first| first.contains(':')) {
        return check_path(text).map(|()| Address::Directory(text.into())).map_err(Error::Invalid);
    }

    let url = Url::parse(text).ok().filter(|url| url.username().is_empty() && url.password().is_none());
    let url = url.filter(|url| url.query().is_none() && url.port().is_none()).ok_or_else(wrong)?;
    match (url.scheme(), url.has_host()) {
        // The URL parser would turn the relative path in `file:name` into `/name`.
        ("file", _) if text.split_once(':').is_some_and(|(_, path)| path.starts_with('/')) => {
            let path = url.to_file_path().map_err(|()| wrong())?;
            check_path(path.strip_prefix("/").unwrap_or(&path)).map_err(Error::Invalid)?;
            Ok(Address::Directory(path))
        }
        ("s3", true) => Ok(Address::Cloud(Vendor::S3, url)),
        ("gs", true) => Ok(Address::Cloud(Vendor::Google, url)),
        ("az", true) => Ok(Address::Cloud(Vendor::Azure, url)),
        _ => Err(wrong()),
    }
}

fn open_directory(path: &std::path::Path, may_create: bool, tracker: &Tracker) -> std::io::Result<StoreBackend> {
    match missing_mount(path) {
        Some(missing) if !path.join(MANIFESTS).exists() => {
            return Err(std::io::Error::other(format!("{missing}; mount it, or choose another directory")));
        }
        // Only warn, because fstab may be out of date and scheduled backups have written here before.
        Some(missing) => tracker.warn(format!("{missing}; these backups are on the disk underneath the mount point")),
        None => {}
    }
    if may_create {
        Directory::create(path)?;
    }

    let directory = Directory::open(path)?;
    let objects = LocalFileSystem::new_with_prefix(&directory.path)?.with_fsync(true);
    Ok(StoreBackend { directory: Some(Arc::new(directory)), ..StoreBackend::of(Arc::new(objects)) })
}

fn path(folder: &str, name: &str) -> Path {
    Path::from_iter([folder, name])
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn sha256(bytes: &[u8]) -> String {
    kv_core::codec::hex(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}
