//! The place of backups: a directory, or a prefix in an object store.
//!
//! | object | contents |
//! |---|---|
//! | `backups/TIME-ID.json` | a [`manifest`]. It is written last, and only it makes a backup |
//! | `order/ID-MILLIS` | nothing. This backup counts as one of that time in the [`listing`], since an earlier one has a later date |
//! | `protected/ID` | nothing. This backup stays until it is removed by its id |
//! | `files/SOURCE-RANDOM` | a checkpoint file, perhaps encrypted; see [`upload`] and [`download`] |
//! | `hashes/SOURCE-RANDOM-BYTES-SHA256` | nothing. It says that the file is complete, so that a later backup may use it |
//! | `damaged/SOURCE-RANDOM` | nothing. A reader has found this file damaged, so no later backup uses it |
//! | `orphans/HASH` | the names of the files that a backup has found in a store without manifests; see [`orphans`] |
//! | `orphans/none` | nothing. The store was empty, and its first backup is not complete yet |
//! | `running/RANDOM` | nothing; the [`lock`] of a backup |
//! | `running/pin-ID-RANDOM` | nothing; a restore reads this backup, so [`prune`] leaves it |
//!
//! Invariant: no file or manifest is ever overwritten, and no object with another kind of name is ever removed.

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

use kv_client::text::shown;
use object_store::{ObjectStore, local::LocalFileSystem, path::Path};
use reqwest::Url;

use self::{
    cloud::{Cloud, Vendor},
    directory::{Directory, missing_mount},
    keys::Identities,
    listing::MANIFESTS,
    requests::on_disk,
};
use super::{
    error::{Error, Result},
    tracker::Tracker,
};

/// The default of [`StoreOptions::jobs`].
pub const JOBS_DEFAULT: NonZeroUsize = NonZeroUsize::new(4).expect("it is not 0");
/// A longer timeout counts as this one, so that no deadline overflows.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// How a store is opened.
#[derive(Clone)]
#[non_exhaustive]
pub struct StoreOptions {
    /// Settings of an object store, named as its variables, such as `AWS_ENDPOINT`. They win over the environment's.
    pub settings: BTreeMap<String, String>,
    /// Time for one request to the store, retries included; two minutes by default. A shorter outage fails no call.
    pub timeout: Duration,
    /// The text of an identity file of `age`, to read encrypted backups.
    pub identities: String,
    /// So many shards are verified or restored at once, each on a thread and with about 50 MiB of memory.
    pub jobs: NonZeroUsize,
    /// Follows and interrupts the calls on the store.
    pub tracker: Tracker,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            settings: BTreeMap::new(),
            timeout: Duration::from_secs(120),
            identities: String::new(),
            jobs: JOBS_DEFAULT,
            tracker: Tracker::default(),
        }
    }
}

/// A directory or an object store with backups.
#[derive(Clone)]
pub struct Store {
    backend: Arc<StoreBackend>,
    url: Arc<str>,
    timeout: Duration,
    identities: Identities,
    pub(super) jobs: usize,
    pub(super) tracker: Tracker,
}

struct StoreBackend {
    objects: Arc<dyn ObjectStore>,
    directory: Option<Arc<Directory>>,
    cloud: Option<Cloud>,
    /// The same objects with checksums on their uploads, once the bucket has shown that it demands them.
    with_checksums: OnceLock<Arc<dyn ObjectStore>>,
    /// Whether a request has found the store full.
    was_full: AtomicBool,
    /// Whether a write has shown that the bucket keeps deleted objects.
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
            is_versioned: AtomicBool::new(false),
        }
    }
}

impl Store {
    /// Opens a path, or a URL that begins with `file://`, `s3://`, `gs://` or `az://`. An object store takes its
    /// credentials from the variables `AWS_*`, `GOOGLE_*` or `AZURE_*`. For it, ring becomes the process's provider of
    /// rustls unless there is one.
    ///
    /// # Errors
    /// `Invalid` for a wrong URL, setting or identity; `Store` if the directory is missing.
    pub async fn open(url: &str, options: StoreOptions) -> Result<Self> {
        Self::new(url, options, false).await
    }

    /// The same, but a missing directory is made, for its owner alone.
    ///
    /// # Errors
    /// As [`Self::open`]. `Store` if the directory belongs on a file system of `/etc/fstab` that is not mounted.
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
                let opening = move || open_directory(&path, may_create, &tracker_of_thread);
                tracker.run(async { Ok(on_disk(&format!("open {url}"), timeout, opening).await?) }).await?
            }
            Address::Cloud(vendor, url) => {
                let cloud = Cloud::new(vendor, url, settings, timeout)?;
                let objects = cloud.open(false)?;
                StoreBackend { cloud: Some(cloud), ..StoreBackend::of(objects) }
            }
        };
        Ok(Self { backend: Arc::new(place), url: url.into(), timeout, identities, jobs: jobs.get(), tracker })
    }

    /// Its URL, for messages.
    pub(super) fn url(&self) -> &str {
        &self.url
    }
}

/// Neither shows a secret.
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
    // It does not repeat the URL, which may hold a password.
    let wrong = || {
        let forms = "a directory, file:///PATH, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH";
        Error::Invalid(format!("the place of backups is {forms}; credentials and an endpoint come from variables"))
    };
    // A URL with a slash too few must not become a directory.
    if !text.is_empty() && !text.split('/').next().is_some_and(|first| first.contains(':')) {
        return Ok(Address::Directory(text.into()));
    }

    let url = Url::parse(text).ok().filter(|url| url.username().is_empty() && url.password().is_none());
    let url = url.filter(|url| url.query().is_none() && url.port().is_none()).ok_or_else(wrong)?;
    match (url.scheme(), url.has_host()) {
        ("file", _) => url.to_file_path().map(Address::Directory).map_err(|()| wrong()),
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
        // The table may be out of date, and a timer has written here before.
        Some(missing) => tracker.warn(format!("{missing}; these backups are on the disk below it")),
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
