//! Resolves the cluster address and token in the same way as `kv`: options take precedence over environment variables.
//! The current context is never used implicitly, since it may point to production.
//!
//! Invariant: a context's token is only sent to that context's endpoints, and never appears in a message.

use std::{
    collections::BTreeMap,
    env, fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use kv_client::{Client, ClientBuilder, TOKEN_VARIABLE};
use kv_common::text::{self, pasted};
use serde::{Deserialize, de::DeserializeOwned};

/// The contents of the contexts file that `kv context` writes.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Contexts {
    contexts: BTreeMap<String, Context>,
}

#[derive(Deserialize)]
struct Context {
    endpoints: String,
    token: Option<String>,
}

/// Maps the endpoints of a saved `kv context` to the id of the cluster that responded there. These entries are stored
/// in a `.clusters` file next to the contexts file.
#[derive(Deserialize)]
struct KnownCluster {
    endpoints: String,
    cluster: String,
}

/// Returns a client builder for the cluster selected by `--cluster` and `--context`, or else by the environment.
pub(super) fn builder(addresses: &[String], context: Option<&str>) -> Result<ClientBuilder, String> {
    let address = addresses.join(",");
    if has_token(&address) {
        return Err("other users of this machine can see arguments; put the token into KV_TOKEN or a context".into());
    }

    let Context { endpoints, token } = match (context, variable("KV_CONTEXT"), variable("KV_ENDPOINTS")) {
        (Some(_), ..) if !addresses.is_empty() => return Err("give either addresses or --context".into()),
        _ if !addresses.is_empty() => Context { endpoints: address, token: None },
        (Some(name), ..) => load_context(name)?,
        (None, Some(_), Some(_)) => return Err("both KV_CONTEXT and KV_ENDPOINTS are set; unset one of them".into()),
        (None, None, Some(endpoints)) => Context { endpoints, token: None },
        (None, Some(name), None) => load_context(&name)?,
        (None, None, None) => return Err("specify the cluster with addresses, KV_ENDPOINTS or --context".into()),
    };

    let builder = Client::builder().url(&endpoints).map_err(|error| error.to_string())?;
    match (token, env::var(TOKEN_VARIABLE).ok()) {
        (Some(saved), given) if given.is_none() || context.is_some() => Ok(builder.token(saved)),
        // Ignoring the empty token would run the workloads as the context's or the certificate's user, who often has
        // more permissions.
        (saved, Some(given)) if pasted::bare(&given).is_empty() && (saved.is_some() || endpoints.contains("tls=")) => {
            Err("KV_TOKEN is empty; set it to a token, or unset it".into())
        }
        (Some(_), Some(given)) => Ok(builder.token(given)),
        _ => Ok(builder),
    }
}

/// Loads the named connection context from the file that `kv context` writes. If the id of the context's cluster is
/// known, adds it to the endpoints, so that the client only connects to that cluster.
fn load_context(name: &str) -> Result<Context, String> {
    let settings = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"));
    let path = variable("KV_CONTEXTS").or_else(|| Some(settings? + "/kv/contexts.toml"));
    let path = path.ok_or("HOME is not set; set KV_CONTEXTS to the path of the contexts file")?;
    let path = fs::canonicalize(&path).unwrap_or_else(|_| PathBuf::from(path));

    let Contexts { mut contexts } = read(&path)?;
    let mut context = contexts.remove(name).ok_or("there is no such context; `kv context list` shows all")?;
    let is_open = fs::metadata(&path).is_ok_and(|file| file.permissions().mode() & 0o077 != 0);
    if is_open && (context.token.is_some() || has_token(&context.endpoints)) {
        return Err(format!(
            "{} contains tokens and is accessible to other users; run chmod 600 on it",
            path.display()
        ));
    }

    let mut beside = path.into_os_string();
    beside.push(".clusters");
    let clusters: BTreeMap<String, KnownCluster> = read(Path::new(&beside))?;
    if let Some(known) = clusters.get(name).filter(|known| known.endpoints == context.endpoints) {
        let joint = if known.endpoints.contains('?') { '&' } else { '?' };
        context.endpoints = format!("{}{joint}cluster={}", known.endpoints.trim_end(), known.cluster);
    }
    Ok(context)
}

fn read<T: DeserializeOwned + Default>(path: &Path) -> Result<T, String> {
    let parsed = match fs::read(path) {
        Ok(bytes) => text::decode(&bytes).ok().and_then(|text| toml::from_str(&text).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(T::default()),
        Err(_) => None,
    };
    parsed.ok_or_else(|| format!("{} can't be read; `kv context list` says why", path.display()))
}

fn variable(name: &str) -> Option<String> {
    Some(pasted::bare(&env::var(name).ok()?).to_owned()).filter(|value| !value.is_empty())
}

fn has_token(address: &str) -> bool {
    address.split('?').next().is_some_and(|list| list.contains('@'))
}
