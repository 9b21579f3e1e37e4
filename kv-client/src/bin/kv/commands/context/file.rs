//! Reads and writes the TOML file that stores the saved contexts. The file contains tokens, so it must be readable only
//! by its owner, and error messages never quote its contents.
//!
//! Cluster ids are stored in a second file next to it, because release 0.1.1 rejects a contexts file with unknown
//! fields.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, DirBuilder, File, Metadata},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use kv_common::text::{self, pasted, shown_path};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tempfile::NamedTempFile;

use crate::output::exit::Exit;

/// Maximum size in bytes of the file that stores the saved cluster connections (contexts). This is enough for thousands
/// of contexts, and a larger file is rejected.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The contents of the contexts file: all saved cluster connections, and which one is current.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Contexts {
    /// The name of the context to use when a command specifies no cluster.
    pub(super) current: Option<String>,
    pub(super) contexts: BTreeMap<String, Context>,
    /// The remembered cluster ids, keyed by context name. They are stored in a separate file.
    #[serde(skip)]
    pub(super) clusters: BTreeMap<String, KnownCluster>,
}

/// The cluster id remembered for a saved connection (context), with the endpoints at which that cluster was found. The
/// id is ignored if the context's endpoints have changed since.
#[derive(Deserialize, Serialize)]
pub(super) struct KnownCluster {
    pub(super) endpoints: String,
    pub(super) cluster: String,
}

fn clusters_path(contexts: &Path) -> PathBuf {
    let mut path = fs::canonicalize(contexts).unwrap_or_else(|_| contexts.to_owned()).into_os_string();
    path.push(".clusters");
    path.into()
}

/// A saved connection: a cluster's endpoints, and optionally a user's token.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Context {
    pub(super) endpoints: String,
    pub(super) token: Option<String>,
}

/// Rejects a contexts file whose path is empty, or was not expanded by a shell. Falling back to the default file, or
/// treating the file as absent, would send commands to another cluster.
fn check_path() -> Result<(), Exit> {
    super::reject_empty("KV_CONTEXTS", env::var_os("KV_CONTEXTS"))?;
    path().map_or(Ok(()), pasted::check_path).map_err(|cause| Exit::Usage(format!("the contexts file: {cause}")))
}

/// Returns the path of the contexts file, or `None` if none of `KV_CONTEXTS`, `XDG_CONFIG_HOME` and `HOME` is set.
pub(super) fn path() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let settings = || variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable("KV_CONTEXTS").map(pasted::path).or_else(|| Some(settings()?.join("kv/contexts.toml")))
}

impl Contexts {
    /// Loads the saved contexts. Returns an empty set if the file does not exist or can't be reached, for example in
    /// another user's home directory.
    pub(super) fn read() -> Result<Self, Exit> {
        check_path()?;
        let Some((path, found)) = path().and_then(|path| fs::metadata(&path).ok().map(|found| (path, found))) else {
            return Ok(Self::default());
        };
        let refused = |cause: &str| Exit::Usage(format!("{}: {cause}", shown_path(&path)));
        if !found.is_file() || found.len() > FILE_BYTES_MAX {
            return Err(refused("this is not a file of at most 1 MiB"));
        }
        let bytes = fs::read(&path).map_err(|error| refused(&error.to_string()))?;
        let mut contexts: Self = Self::parse(&bytes).map_err(|cause| refused(&cause))?;
        let has_token =
            contexts.contexts.values().any(|context| context.token.is_some() || super::has_token(&context.endpoints));
        if has_token && found.permissions().mode() & 0o077 != 0 {
            return Err(refused("it holds tokens, and other users can access it; run chmod 600 on it"));
        }
        let clusters_file = clusters_path(&path);
        let clusters = match fs::read(&clusters_file) {
            Ok(bytes) => Self::parse(&bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(error) => Err(error.to_string()),
        };
        contexts.clusters =
            clusters.map_err(|cause| Exit::Usage(format!("{}: {cause}", shown_path(&clusters_file))))?;
        Ok(contexts)
    }

    fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
        let text = text::decode(bytes)?;
        toml::from_str(&text).map_err(|error| {
            let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
            let cause =
                Some(error.message()).filter(|cause| !cause.contains("kv_")).unwrap_or("a token is out of place");
            format!("line {}: {cause}", before.matches('\n').count() + 1)
        })
    }

    /// Applies `change` to the saved contexts, and atomically replaces the file. A lock makes other commands that
    /// modify the file wait.
    pub(super) fn change(change: impl FnOnce(&mut Self) -> Result<(), Exit>) -> Result<(), Exit> {
        check_path()?;
        let path = path().ok_or_else(|| {
            Exit::Usage("HOME is not set; set KV_CONTEXTS to the path of the contexts file".to_owned())
        })?;
        let failed = |error: io::Error| Exit::Failure(format!("{}: {error}", shown_path(&path)));
        // Resolve symlinks, so that the link's target is replaced and not the link itself.
        let real = fs::canonicalize(&path).or_else(|_| std::path::absolute(&path)).map_err(failed)?;
        let directory = real.parent().ok_or_else(|| failed(ErrorKind::IsADirectory.into()))?;
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed)?;
        let lock = File::open(directory).map_err(failed)?;
        let _not_on_every_file_system = lock.lock();
        let mut contexts = Self::read()?;
        change(&mut contexts)?;
        contexts.clusters.retain(|name, _| contexts.contexts.contains_key(name));

        let old = fs::metadata(&real).ok();
        Self::write(&contexts.clusters, directory, &clusters_path(&real), old.as_ref()).map_err(failed)?;
        Self::write(&contexts, directory, &real, old.as_ref()).and_then(|()| lock.sync_all()).map_err(failed)
    }

    /// Atomically writes `contents` as TOML to `path`, with mode 0600. The file gets the same owner as `old`, the
    /// existing contexts file, if there is one.
    fn write(contents: &impl Serialize, directory: &Path, path: &Path, old: Option<&Metadata>) -> io::Result<()> {
        let mut file = NamedTempFile::new_in(directory)?;
        if let Some(old) = old {
            // Otherwise, running a command under sudo would lock the user out of their contexts.
            let _only_root_may = fchown(&file, Some(old.uid()), Some(old.gid()));
        }

        file.write_all(toml::to_string(contents).map_err(io::Error::other)?.as_bytes())?;
        file.as_file().sync_all()?;
        Ok(file.persist(path).map(drop)?)
    }

    /// Returns a context's endpoints, with a `cluster=` parameter appended if the cluster's id is known.
    pub(super) fn address(&self, name: &str, endpoints: &str) -> String {
        let joint = if endpoints.contains('?') { '&' } else { '?' };
        match self.clusters.get(name).filter(|known| known.endpoints == endpoints) {
            Some(known) => format!("{}{joint}cluster={}", endpoints.trim_end(), known.cluster),
            None => endpoints.to_owned(),
        }
    }

    /// Removes the named context and returns it. Fails with a usage error if there is no such context.
    pub(super) fn take(&mut self, name: &str) -> Result<Context, Exit> {
        if super::shows_token(name) {
            return Err(super::token_as_argument());
        }
        self.contexts
            .remove(name)
            .ok_or_else(|| Exit::Usage(format!("there is no context {name:?}; `kv context list` shows all")))
    }
}

#[cfg(test)]
mod tests {
    use kv_judge::fuzz::{Target, unquoted};

    use super::*;

    #[test]
    fn common_encodings_parse_and_errors_never_show_a_token() {
        let text = "\u{feff}# mine\r\n\r\n[contexts.a]\r\nendpoints = 'h:1'\r\ntoken = 'kv_1'";
        for bytes in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()] {
            assert_eq!(Contexts::parse::<Contexts>(&bytes).unwrap().contexts["a"].token.as_deref(), Some("kv_1"));
        }
        for wrong in ["[contexts.a]\ntoken = kv_1", "[contexts]\na = 'kv_1'", "\nkv_1 = 1"] {
            let cause = Contexts::parse::<Contexts>(wrong.as_bytes()).err().unwrap();
            assert!(cause.starts_with("line 2: "), "{cause}");
            assert!(!cause.contains("kv_1"), "{cause}");
        }
    }

    #[test]
    fn any_file_reads_the_same_once_stored_or_is_refused_without_its_token() {
        let text = "current = 'a'\n[contexts.a]\nendpoints = 'h:1'\ntoken = 'kv_1'\n";
        let seeds = vec![text.into(), format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()];
        let stored = |bytes: &[u8]| Contexts::parse::<Contexts>(bytes).map(|read| toml::to_string(&read).unwrap());

        Target { name: "contexts", runs: 2_000, bytes_max: 512, seeds }.run(|input| match stored(input) {
            Ok(file) => {
                assert_eq!(stored(file.as_bytes()), Ok(file));
                "read".to_owned()
            }
            Err(cause) => {
                assert!(!cause.contains("kv_"), "{cause}");
                unquoted(&text::shown(cause.as_bytes()))
            }
        });
    }
}
