//! The place of backups: a directory, or a prefix in an object store.
//!
//! | object | contents |
//! |---|---|
//! | `backups/TIME-ID.json` | a [`manifest`]. It is written last, and only it makes a backup |
//! | `files/SOURCE-RANDOM` | a checkpoint file, perhaps encrypted; see [`upload`] and [`download`] |
//! | `hashes/SOURCE-RANDOM-BYTES-SHA256` | nothing. It says that the file is complete, so that a later backup may use it |
//! | `running/RANDOM` | nothing; the [`lock`] of a backup |
//! | `running/pin-ID-RANDOM` | nothing; a restore reads this backup, so [`prune`] leaves it |
//!
//! Invariant: no file or manifest is ever overwritten, and no object with another kind of name is ever removed.

pub(super) mod download;
mod halves;
pub(super) mod lock;
pub(super) mod manifest;
mod prune;
pub(super) mod upload;

use std::{
    collections::BTreeMap, fmt, fs::DirBuilder, io, os::unix::fs::DirBuilderExt, path::PathBuf, sync::Arc,
    time::Duration,
};

use futures_util::TryStreamExt;
use kv_client::{text::shown, transport};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, local::LocalFileSystem, path::Path, prefix::PrefixStore};
use reqwest::Url;
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    error::{Error, Result},
    tracker::Tracker,
};

/// How a store is opened.
#[derive(Clone)]
#[non_exhaustive]
pub struct StoreOptions {
    /// Settings of an object store, named as its variables, such as `AWS_ENDPOINT`. They win over the environment's.
    pub settings: BTreeMap<String, String>,
    /// Time for one request to the store, retries included; two minutes by default.
    pub timeout: Duration,
    /// The text of an identity file of `age`, to read encrypted backups.
    pub identities: String,
    /// Follows and interrupts the calls on the store.
    pub tracker: Tracker,
}

impl Default for StoreOptions {
    fn default() -> Self {
        let (settings, identities, tracker) = Default::default();
        Self { settings, timeout: Duration::from_secs(120), identities, tracker }
    }
}

/// A directory or an object store with backups.
#[derive(Clone)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    directory: Option<PathBuf>,
    url: Arc<str>,
    timeout: Duration,
    identities: Arc<[Box<dyn age::Identity + Send + Sync>]>,
    pub(super) tracker: Tracker,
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
    /// As [`Self::open`].
    pub async fn create(url: &str, options: StoreOptions) -> Result<Self> {
        Self::new(url, options, true).await
    }

    async fn new(url: &str, options: StoreOptions, may_create: bool) -> Result<Self> {
        let StoreOptions { settings, timeout, identities, tracker } = options;
        let identities =
            age::IdentityFile::from_buffer(identities.as_bytes()).ok().and_then(|file| file.into_identities().ok());
        let identities = identities.ok_or_else(|| {
            Error::Invalid(
                "the identity file must have lines with AGE-SECRET-KEY-1, as age-keygen writes them".to_owned(),
            )
        })?;
        let (objects, directory) = match parse(url)? {
            Place::Directory(path) => {
                let directory = Some(path.clone());
                let opening = spawn_blocking(move || open_directory(&path, may_create));
                (tracker.run(ask(url, timeout, "open", async { opening.await? })).await?, directory)
            }
            Place::Cloud(url, variables) => (open_cloud(&url, variables, settings)?, None),
        };
        Ok(Self { objects, directory, url: url.into(), timeout, identities: identities.into(), tracker })
    }

    /// Makes a request. The verb says in an error what could not be done.
    async fn ask<T, E: std::error::Error>(
        &self,
        verb: &str,
        request: impl Future<Output = std::result::Result<T, E>>,
    ) -> Result<T> {
        ask(&self.url, self.timeout, verb, request).await
    }

    /// The objects in a folder, by their names.
    async fn objects_in(&self, folder: &str) -> Result<BTreeMap<String, ObjectMeta>> {
        let (mut listing, mut objects) = (self.objects.list(Some(&folder.into())), BTreeMap::new());
        while let Some(object) = self.ask("list", listing.try_next()).await? {
            let name = object.location.as_ref().split_once('/').map_or("", |(_, name)| name);
            objects.insert(name.to_owned(), object);
        }
        Ok(objects)
    }

    async fn put(&self, path: &Path, bytes: Vec<u8>) -> Result<()> {
        self.ask("write to", self.objects.put(path, bytes.into())).await.map(drop)
    }

    async fn remove(&self, path: &Path) -> Result<()> {
        self.ask("delete in", if_found(self.objects.delete(path))).await.map(drop)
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

enum Place {
    Directory(PathBuf),
    /// With the beginning of the names of its variables.
    Cloud(Url, &'static str),
}

fn parse(text: &str) -> Result<Place> {
    // It does not repeat the URL, which may hold a password.
    let wrong = || {
        let forms = "a directory, file:///PATH, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH";
        Error::Invalid(format!("the place of backups is {forms}; credentials and an endpoint come from variables"))
    };
    // A URL with a slash too few must not become a directory.
    if !text.is_empty() && !text.split('/').next().is_some_and(|first| first.contains(':')) {
        return Ok(Place::Directory(text.into()));
    }
    let url = Url::parse(text).ok().filter(|url| url.username().is_empty() && url.password().is_none());
    let url = url.filter(|url| url.query().is_none() && url.port().is_none()).ok_or_else(wrong)?;
    match (url.scheme(), url.has_host()) {
        ("file", _) => url.to_file_path().map(Place::Directory).map_err(|()| wrong()),
        ("s3", true) => Ok(Place::Cloud(url, "AWS_")),
        ("gs", true) => Ok(Place::Cloud(url, "GOOGLE_")),
        ("az", true) => Ok(Place::Cloud(url, "AZURE_")),
        _ => Err(wrong()),
    }
}

fn open_directory(path: &std::path::Path, may_create: bool) -> io::Result<Arc<dyn ObjectStore>> {
    if may_create && !path.exists() {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        std::fs::File::open(path.join(".."))?.sync_all()?;
    }
    path.read_dir()?;
    Ok(Arc::new(LocalFileSystem::new_with_prefix(path)?.with_fsync(true)))
}

fn open_cloud(url: &Url, variables: &str, settings: BTreeMap<String, String>) -> Result<Arc<dyn ObjectStore>> {
    let _has_one_already = Arc::unwrap_or_clone(transport::provider()).install_default();
    let inherited =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let settings = inherited.filter(|(name, _)| name.starts_with(variables)).chain(settings);
    let opened = object_store::parse_url_opts(url, settings);
    let (objects, prefix) = opened.map_err(|error| Error::Invalid(format!("can't open {url}: {}", causes(&error))))?;
    Ok(Arc::new(PrefixStore::new(objects, prefix)))
}

async fn ask<T, E: std::error::Error>(
    url: &str,
    time: Duration,
    verb: &str,
    request: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    let cause = match timeout(time, request).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(error)) => causes(&error),
        Err(_) => format!("no answer within {}", humantime::format_duration(time)),
    };
    Err(Error::Store(format!("can't {verb} {url}: {cause}")))
}

/// An error with its deepest cause, such as a refused connection, in one line.
fn causes(error: &dyn std::error::Error) -> String {
    let (mut text, deepest) = (error.to_string(), std::iter::successors(error.source(), |cause| cause.source()).last());
    if let Some(cause) = deepest.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    shown(text.replace('\n', " ").as_bytes())
}

async fn if_found<T>(request: impl Future<Output = object_store::Result<T>>) -> object_store::Result<Option<T>> {
    match request.await {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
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
