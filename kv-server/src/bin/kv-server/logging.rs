//! Sets up logging for the process.

use std::io::IsTerminal;

use futures_util::StreamExt;
use kv_server::{Failure, Server, Trouble};
use tracing_subscriber::{EnvFilter, Registry, layer::SubscriberExt, reload, util::SubscriberInitExt};

use crate::output;

/// Modules that write log lines and were moved after release 0.1.1. Each pair holds the old path and the current path.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("access", "shared::security"),
    ("audit", "telemetry::audit"),
    ("connections::call_errors", "net::accept::call_errors"),
    ("connections::listener", "net::accept::listener"),
    ("connections::memory", "net::limits::memory"),
    ("connections::serve", "net::accept::serve"),
    ("connections::socket", "net::accept::socket"),
    ("dial", "net::dial"),
    ("http", "api::http"),
    ("memory_budget", "config::memory_budget"),
    ("metrics", "telemetry::metrics"),
    ("node::contact_list", "node::tasks::contact_list"),
    ("node::disk_space", "node::tasks::disk_space"),
    ("node::entry::founding", "node::entry::bootstrap"),
    ("node::founding", "node::entry::bootstrap"),
    ("node::joining", "node::entry::joining"),
    ("node::log_thread", "node::threads::log_thread"),
    ("node::notice_log", "node::event_loop::notice_log"),
    ("node::slow_operations", "node::event_loop::slow_requests"),
    ("node::slow_operations", "support::slow_steps"),
    ("rescue", "admin::socket"),
    ("services::cluster", "api::grpc::cluster"),
    ("shared::directory_starts", "shared::peering::directory_starts"),
    ("shared::peer_contacts", "shared::peering::contacts"),
    ("shared::refused_messages", "shared::peering::refused_messages"),
    ("shared::users", "shared::security::users"),
    ("stop", "support::stop"),
    ("tls", "net::tls"),
];

/// Extends a log filter so that directives written for a module's old path still apply after the module was moved. The
/// user's original directives come last, so they take precedence over the added ones.
fn with_moved_modules(filter: &str) -> String {
    let mut named: Vec<_> =
        filter.split(',').filter_map(|word| word.trim().strip_prefix("kv_server::")?.rsplit_once('=')).collect();
    // If two directives match the same module, the one with the longer path wins.
    named.sort_by_key(|(path, _)| path.len());
    let added = named.into_iter().flat_map(|(path, level)| {
        let moved = MOVED_MODULES.iter().filter(move |(old, _)| old.starts_with(path));
        moved.map(move |(_, new)| format!("kv_server::{new}={level},"))
    });
    added.collect::<String>() + filter
}

/// Checks whether one item of a log filter is a level, or sets a level for a target or span.
fn is_directive(word: &str) -> bool {
    let is_level =
        |level: &str| ["off", "error", "warn", "info", "debug", "trace"].contains(&level.to_lowercase().as_str());
    word.rsplit_once('=').map_or_else(|| is_level(word), |(name, level)| !name.is_empty() && is_level(level))
}

/// Starts logging to stderr, as text if stderr is a terminal and otherwise as JSON.
pub(crate) fn init(level: &str) -> Result<Logger, Failure> {
    let config_error = |what: &str| {
        let message = format!(
            "the log level `{level}` is unknown: {what}; it must be error, warn, info or debug, or a filter such as \
             info,kv_server=debug"
        );
        Failure::new(Trouble::Configuration, message)
    };
    // `EnvFilter` would treat any other word as a module name, and nothing would be logged.
    if let Some(word) = level.split(',').map(str::trim).find(|word| !is_directive(word)) {
        return Err(config_error(&format!("`{word}` is not a log level")));
    }
    let flag_filter = with_moved_modules(level);
    let (filter, handle) =
        reload::Layer::new(EnvFilter::try_new(&flag_filter).map_err(|error| config_error(&error.to_string()))?);
    let filtered = Registry::default().with(filter);
    let logs = tracing_subscriber::fmt::layer().with_writer(|| output::Log);
    if std::io::stderr().is_terminal() {
        filtered.with(logs).init();
    } else {
        filtered.with(logs.json().flatten_event(true).with_span_list(false)).init();
    }
    Ok(Logger { flag_filter, handle })
}

/// A handle for changing the process's log filter at runtime.
#[derive(Clone)]
pub(crate) struct Logger {
    /// The log filter from `--log-level`. It applies while the cluster-wide `log-level` setting is unset.
    flag_filter: String,
    handle: reload::Handle<EnvFilter, Registry>,
}

impl Logger {
    /// Spawns a task that keeps the log filter in sync with the cluster's `log-level` setting for as long as `server`
    /// runs.
    pub(crate) fn follow(&self, server: &Server) {
        let Self { flag_filter, handle } = self.clone();
        let mut levels = server.log_levels();
        let mut present = None;
        tokio::spawn(async move {
            while let Some(level) = levels.next().await {
                let filter = match level {
                    // Limit debug logging to kv's crates. The libraries would log every frame, on all nodes at the same
                    // time.
                    Some("debug") => "info,kv_server=debug,kv_client=debug",
                    level => level.unwrap_or(&flag_filter),
                };
                if std::mem::replace(&mut present, level) != level
                    && let Err(error) = handle.reload(EnvFilter::new(filter))
                {
                    tracing::error!(%error, "the log level is unchanged");
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_filter_for_an_old_module_path_applies_to_its_new_path() {
        assert_eq!(with_moved_modules("info,kv_server=debug"), "info,kv_server=debug");
        assert_eq!(with_moved_modules("info,kv_server::tls=off"), "kv_server::net::tls=off,info,kv_server::tls=off");
        assert!(with_moved_modules("kv_server::connections=off").contains("kv_server::net::limits::memory=off,"));
        for (_, new) in MOVED_MODULES {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(new.replace("::", "/"));
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{new} has moved again");
        }
    }
}
