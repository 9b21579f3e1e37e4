//! Sets up logging for the process.

use std::io::IsTerminal;

use futures_util::StreamExt;
use kv_server::{Failure, Server, Trouble};
use tracing_subscriber::{EnvFilter, Registry, layer::SubscriberExt, reload, util::SubscriberInitExt};

use crate::output;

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
    let (filter, handle) =
        reload::Layer::new(EnvFilter::try_new(level).map_err(|error| config_error(&error.to_string()))?);
    let filtered = Registry::default().with(filter);
    let logs = tracing_subscriber::fmt::layer().with_writer(|| output::Log);
    if std::io::stderr().is_terminal() {
        filtered.with(logs).init();
    } else {
        filtered.with(logs.json().flatten_event(true).with_span_list(false)).init();
    }
    Ok(Logger { flag_filter: level.to_owned(), handle })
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
