//! `context`: saves cluster addresses and tokens under names, so that tokens never have to appear on a command line.
//!
//! Invariant: a context's token is only ever sent to that context's endpoints.
//!
//! A context also remembers its cluster's id. Only `context add` and `context use` look the id up, so that commands
//! other than `context` never write the file.

mod file;

use std::{
    env,
    ffi::OsStr,
    io::{self, BufRead, IsTerminal, Read},
};

use clap::{ArgMatches, Subcommand, parser::ValueSource};
use kv_client::{Client, ClientBuilder, TOKEN_VARIABLE};
use kv_common::text::{self, pasted, shown_path};
use percent_encoding::percent_decode_str;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;

use self::file::{Context, Contexts, KnownCluster};
use crate::{
    options::Common,
    output::{
        Format, Output,
        exit::{Exit, LOST_TOKEN},
        shown, table,
    },
};

/// Maximum number of bytes read from standard input when reading a token.
const INPUT_BYTES_MAX: u64 = 4_096;

/// The subcommands of `context`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Add or replace a context; the first context added becomes the current one
    Add {
        /// A name for the context
        name: String,
        /// The cluster's nodes and certificates, in the same format as --endpoints
        address: String,
        /// Read a token from standard input
        #[arg(long)]
        token_stdin: bool,
    },
    /// Show all contexts, without their tokens
    List,
    /// Make a saved context (cluster connection) the current one
    Use {
        /// The name of the context to switch to
        name: String,
    },
    /// Remove a context and its saved token
    Remove {
        /// The name of the context to remove
        name: String,
    },
}

/// Runs a `kv context` subcommand.
pub(crate) async fn run(command: ContextCommand, common: &Common, output: &Output) -> Result<(), Exit> {
    match command {
        ContextCommand::List => list(&Contexts::read()?, output),
        ContextCommand::Add { name, address, token_stdin } => {
            refuse_token(&address)?;
            let token = token_stdin.then(read_token).transpose()?;
            add(&name, &address, token).inspect_err(|_| {
                if token_stdin {
                    eprintln!("kv: the token is not saved. {LOST_TOKEN}");
                }
            })?;
            remember_cluster(&name, common).await
        }
        ContextCommand::Use { name } => {
            Contexts::change(|all| {
                let context = all.take(&name)?;
                all.contexts.insert(name.clone(), context);
                all.current = Some(name.clone());
                Ok(())
            })?;
            remember_cluster(&name, common).await
        }
        ContextCommand::Remove { name } => Contexts::change(|all| {
            all.current.take_if(|current| *current == name);
            all.take(&name).map(drop)
        }),
    }
}

fn add(name: &str, address: &str, token: Option<String>) -> Result<(), Exit> {
    // Check only the syntax. A piped token is shown only once, and must not be lost just because a certificate file is
    // missing.
    let _parsed = Client::builder().url(address)?;
    Contexts::change(|all| {
        if token.is_none() && all.contexts.get(name).is_some_and(|known| known.token.is_some()) {
            let path = file::path().unwrap_or_default();
            return Err(Exit::Usage(format!(
                "this would drop the context's token; edit {}, or remove the context first",
                shown_path(path)
            )));
        }
        if all.contexts.is_empty() {
            all.current = Some(name.to_owned());
        }
        all.clusters.remove(name);
        all.contexts.insert(name.to_owned(), Context { endpoints: absolute(address), token });
        Ok(())
    })?;
    eprintln!("context {} is saved in {}", shown(name.as_bytes()), shown_path(file::path().unwrap_or_default()));
    Ok(())
}

/// Fetches and saves the cluster id for a context that doesn't have one yet. If the cluster does not respond, only
/// prints a warning.
async fn remember_cluster(name: &str, common: &Common) -> Result<(), Exit> {
    let mut all = Contexts::read()?;
    let Context { endpoints, token } = all.take(name)?;
    if has_parameter(&all.address(name, &endpoints), "cluster") {
        return Ok(());
    }
    let builder = Client::builder().url(&endpoints)?.connect_timeout(common.connect_timeout);
    let builder = token.into_iter().fold(builder, ClientBuilder::token).connect_deadline(common.connect_timeout);
    match async { builder.connect().await?.cluster_id().await }.await {
        Ok(cluster) => Contexts::change(|all| {
            all.clusters.insert(name.to_owned(), KnownCluster { endpoints, cluster: cluster.to_string() });
            Ok(())
        }),
        Err(error) => {
            eprintln!(
                "kv: {error}\n    The context accepts any cluster at its addresses, until `kv context use` finds one."
            );
            Ok(())
        }
    }
}

fn has_parameter(address: &str, name: &str) -> bool {
    let query = address.split_once('?').map_or("", |(_, query)| query);
    query.split('&').any(|part| part.trim().split('=').next() == Some(name))
}

/// Returns whether a command runs against the cluster that [`resolve`] selects.
pub(crate) fn needs_cluster(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some(("context" | "completion" | "man", _)) => false,
        Some(("backup", backup)) => backup.subcommand().is_none(),
        _ => true,
    }
}

/// Returns whether a command ignores `variable`, so that a misspelling of it is harmless.
pub(crate) fn ignores_variable(matches: &ArgMatches, variable: &str) -> bool {
    let has_option = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    match variable {
        "KV_ENDPOINTS" | "KV_CONTEXT" => !needs_cluster(matches) || has_option("endpoints") || has_option("context"),
        _ => matches!(matches.subcommand_name(), Some("completion" | "man")),
    }
}

/// Determines which cluster and token a command uses. Command-line options take precedence over environment variables,
/// which take precedence over the current context. Afterwards, `common.endpoints` contains no token and is safe to
/// display.
pub(crate) fn resolve(common: &mut Common, matches: &ArgMatches) -> Result<(), Exit> {
    reject_empty("--context", common.context.as_ref())?;
    let endpoints = matches.value_source("endpoints");
    let named = common.context.as_ref().and(matches.value_source("context"));
    if endpoints == Some(ValueSource::CommandLine) {
        refuse_token(&common.endpoints)?;
    }
    if named == endpoints {
        return Err(Exit::Usage("both a context and endpoints are given; leave one of them out".to_owned()));
    }
    // An empty variable is harmless if the cluster is named in another way.
    if endpoints == Some(ValueSource::DefaultValue) && named.is_none() {
        ["KV_ENDPOINTS", "KV_CONTEXT"].into_iter().try_for_each(|name| reject_empty(name, env::var_os(name)))?;
    }

    let name = common.context.take();
    let mut token = None;
    // `ValueSource` is ordered by precedence: default, then environment variable, then command line.
    if named > endpoints || endpoints == Some(ValueSource::DefaultValue) {
        let mut all = Contexts::read()?;
        let name =
            name.map(|name| if all.contexts.contains_key(&name) { name } else { pasted::bare(&name).to_owned() });
        common.context = name.or(all.current.take());
        if let Some(name) = &common.context {
            Context { endpoints: common.endpoints, token } = all.take(name)?;
            common.endpoints = all.address(name, &common.endpoints);
        }
    }

    let builder = Client::builder().url(&common.endpoints)?;
    let variable = env::var_os(TOKEN_VARIABLE).map(|token| token.to_string_lossy().into_owned());
    let variable = variable.filter(|_| token.is_none() || named != Some(ValueSource::CommandLine));
    // Without the variable, the command would run as the context's or the certificate's user, who often has more
    // permissions.
    if token.is_some() || has_parameter(&common.endpoints, "tls") {
        reject_empty(TOKEN_VARIABLE, variable.as_ref())?;
    }
    common.cluster = Some(match token {
        Some(saved) => builder.token(variable.unwrap_or(saved)),
        None => builder,
    });

    common.endpoints = without_token(&common.endpoints).to_owned();
    Ok(())
}

/// Fails if `selector`, an option or variable that selects a cluster or a user, is set to an empty `value`. A script
/// whose variable is accidentally empty must not fall back to a default, which may be the production cluster.
fn reject_empty(selector: &str, value: Option<impl AsRef<OsStr>>) -> Result<(), Exit> {
    if value.is_some_and(|value| pasted::bare(&value.as_ref().to_string_lossy()).is_empty()) {
        return Err(Exit::Usage(format!("{selector} is empty, so nothing was done; give it a value, or remove it")));
    }
    Ok(())
}

fn without_token(address: &str) -> &str {
    let list = address.split('?').next().unwrap_or_default();
    &address[list.rfind('@').map_or(0, |at| at + 1)..]
}

/// Returns whether `text` contains a complete authentication token.
pub(crate) fn shows_token(text: &str) -> bool {
    text.split("kv_").skip(1).any(|rest| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 64)
}

fn has_token(address: &str) -> bool {
    without_token(address) != address
}

/// Returns the usage error that rejects an access token on the command line, where other users of the machine could see
/// it.
pub(crate) fn token_as_argument() -> Exit {
    let message = "other users of this machine can see arguments, so kv does not accept a token there; put it into \
                   KV_TOKEN, or pipe it to `kv context add NAME ADDRESS --token-stdin`";
    Exit::Usage(message.to_owned())
}

fn refuse_token(address: &str) -> Result<(), Exit> {
    if has_token(address) { Err(token_as_argument()) } else { Ok(()) }
}

/// Makes the certificate and key paths in a cluster address absolute, so that the address works from any directory.
fn absolute(address: &str) -> String {
    let Some((list, query)) = address.split_once('?') else { return address.to_owned() };
    let parts = query.split('&').filter_map(|part| part.trim().split_once('=')).map(|(name, file)| {
        match std::path::absolute(&*percent_decode_str(file).decode_utf8_lossy()) {
            Ok(path) if matches!(name, "tls" | "cert" | "key") => {
                format!("{name}={}", path.display().to_string().replace('%', "%25").replace('&', "%26"))
            }
            _ => format!("{name}={file}"),
        }
    });
    format!("{list}?{}", parts.collect::<Vec<_>>().join("&"))
}

fn read_token() -> Result<String, Exit> {
    let mut input = io::stdin().lock().take(INPUT_BYTES_MAX);
    let mut bytes = Vec::new();
    let read = if input.get_ref().is_terminal() {
        eprint!("token: ");
        without_echo(|| input.read_until(b'\n', &mut bytes))
    } else {
        input.read_to_end(&mut bytes)
    };
    read.map_err(|error| Exit::Failure(format!("standard input: {error}")))?;
    let text = text::decode(&bytes).unwrap_or_default();
    // With KV_OUTPUT=json, the command that issued the token printed it inside a JSON object.
    let object: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    match object["token"].as_str().unwrap_or(text.trim()) {
        token if token.starts_with("kv_") && token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(token.to_owned()),
        _ => Err(Exit::Usage("standard input must hold one token, which begins with kv_; nothing is saved".to_owned())),
    }
}

fn without_echo(read: impl FnOnce() -> io::Result<usize>) -> io::Result<usize> {
    let usual = tcgetattr(io::stdin())?;
    let mut silent = usual.clone();
    silent.local_modes = (silent.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
    tcsetattr(io::stdin(), OptionalActions::Now, &silent)?;
    let read = read();
    tcsetattr(io::stdin(), OptionalActions::Now, &usual)?;
    read
}

fn list(all: &Contexts, output: &Output) -> Result<(), Exit> {
    let contexts = all.contexts.iter().map(|(name, Context { endpoints, token })| {
        (name, token.is_some() || has_token(endpoints), without_token(endpoints))
    });
    if output.format == Format::Json {
        let contexts = contexts
            .map(|(name, token, endpoints)| json!({ "name": name, "has_token": token, "endpoints": endpoints }));
        return output.line(json!({ "current": all.current, "contexts": contexts.collect::<Vec<_>>() }));
    }
    let yes = |is: bool| if is { "yes" } else { "no" }.to_owned();
    let rows = contexts.map(|(name, token, endpoints)| {
        [shown(name.as_bytes()), yes(all.current.as_ref() == Some(name)), yes(token), shown(endpoints.as_bytes())]
    });
    output.line(table(["CONTEXT", "CURRENT", "TOKEN", "ENDPOINTS"], rows.collect()))
}
