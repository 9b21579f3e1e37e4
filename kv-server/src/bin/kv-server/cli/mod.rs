//! Flags, environment variables and the configuration file. Every key of the file is also a flag and a `KV_*` variable.
//! A flag overrides a variable, a variable overrides the file, and the file overrides the default.

mod file;
mod flag_values;
mod help;
mod keys;
mod sockets;
mod toml_values;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use kv_client::console::help::{COLUMNS_MAX, Layout};
use kv_server::{Failure, disk::DATA_FORMAT};

use self::keys::Keys;
pub(crate) use self::sockets::Sockets;
use crate::{administrator::NewAdministrator, certificates::Certificates};

/// The server of kv, a distributed key-value store.
#[derive(Debug, Parser)]
#[command(name = "kv-server", disable_version_flag = true, arg_required_else_help = true, max_term_width = COLUMNS_MAX)]
#[command(after_help = help::NODE_EXIT_CODES, examples = help::SERVE_EXAMPLES)]
pub(crate) struct Cli {
    /// Print the version, with the commit and the data format.
    #[arg(long, short = 'V')]
    pub(crate) version: bool,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one node of a cluster.
    #[command(after_help = help::NODE_EXIT_CODES)]
    #[command(leading_examples = help::SERVE_EXAMPLES, option_groups = help::SERVE)]
    Serve(Box<Serve>),
    /// Run a whole cluster in this process, to try things out.
    #[command(after_help = help::PLAYGROUND_EXIT_CODES)]
    #[command(examples = &["kv-server playground", "kv-server playground --execute 'put hello world; get hello'"])]
    Playground(Playground),
    /// Serve a cluster's keys and topics to browsers, over WebSockets.
    ///
    /// A socket server stores nothing, and uses one core. Run as many as you need. Each socket shows a ticket, which
    /// `kv ticket` or your backend has issued.
    #[command(after_help = help::SOCKETS_EXIT_CODES)]
    #[command(option_groups = help::SOCKETS)]
    #[command(examples = &["kv-server sockets --origins http://localhost:3000"])]
    Sockets(Box<Sockets>),
    /// Recover a cluster that has permanently lost a majority of its nodes.
    ///
    /// Reads the data directories that are left, and says what can be lost. With --apply the cluster goes on from them.
    /// Bring all of them to this machine, and stop their nodes first.
    #[command(after_help = help::RECOVER_EXIT_CODES)]
    #[command(examples = &["kv-server recover data/1", "kv-server recover data/1 --apply"])]
    Recover(Recover),
    /// Create TLS certificates for nodes and users, valid for a year.
    ///
    /// The first run creates a certificate authority (CA) in DIR. Later runs use it again.
    #[command(examples = &["kv-server certificates certs --host host1 --host host2 --host host3"])]
    Certificates(Certificates),
    /// Create an administrator and show its token, when all tokens are lost.
    ///
    /// Run it on the machine of a running node, as the node's user. The audit log records it.
    NewAdministrator(NewAdministrator),
    /// Print a completion script for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write man pages.
    Man {
        /// The directory for them.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The data directories of all nodes that are left.
    #[arg(required = true, value_name = "DIR")]
    pub(crate) directories: Vec<PathBuf>,
    /// Change the directories, so that the cluster goes on from them. Without this nothing is changed.
    #[arg(long)]
    pub(crate) apply: bool,
    /// Let directories whose log is gone or damaged go on from their checkpoints. Their later writes are lost.
    #[arg(long)]
    pub(crate) from_checkpoints: bool,
    /// Confirm without a prompt that these nodes are lost, such as 2,3. They must be those that this command names
    /// without --apply.
    #[arg(long, value_delimiter = ',', value_name = "IDS", value_parser = kv_client::text::number::<u64>)]
    pub(crate) lost_nodes: Vec<u64>,
    /// Confirm without a prompt that this many shards have no copy left. They begin empty.
    #[arg(long, value_name = "COUNT", value_parser = kv_client::text::number::<usize>)]
    pub(crate) empty_shards: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct Playground {
    /// Number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = kv_client::text::number_within::<u64>(1..=9))]
    pub(crate) nodes: u64,
    /// Number of shards.
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = kv_client::text::number::<u32>)]
    pub(crate) shards: u32,
    /// Keep the data in this directory. Without it the data is removed at the end.
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Require TLS and authentication, with a CA that is removed at the end.
    #[arg(long)]
    pub(crate) secure: bool,
    /// Also serve WebSockets, and print their address and a ticket with all permissions.
    #[arg(long)]
    pub(crate) sockets: bool,
    /// The web pages that may open sockets, such as `http://localhost:3000`.
    #[arg(long, requires = "sockets", value_delimiter = ',', value_name = "LIST")]
    pub(crate) origins: Vec<String>,
    /// Run these commands, separated by `;`, and exit with their status.
    #[arg(long, value_name = "COMMANDS")]
    pub(crate) execute: Option<String>,
    /// For use by programs: print one line of JSON with the cluster's `url`, then one with the `status` and `output` of
    /// each command.
    #[arg(long, conflicts_with = "execute")]
    pub(crate) json: bool,
    /// What to log: error, warn, info, debug, or a filter.
    #[arg(long, env = "KV_LOG_LEVEL", value_name = "LEVEL", default_value = "error")]
    pub(crate) log_level: String,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Read settings from this TOML file. Its keys are the flags below, with `_` instead of `-`.
    #[arg(long, env = "KV_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) keys: Keys,
}

impl Serve {
    /// Merges all sources.
    pub(crate) fn keys(self) -> Result<Keys, Failure> {
        let file = match &self.config {
            Some(path) => file::read(&flag_values::path(path.clone()))?.normalized(),
            None => Keys::default(),
        };
        Ok(self.keys.normalized().or(file))
    }
}

/// Version, commit and data format.
pub(crate) fn version() -> String {
    let commit = option_env!("KV_COMMIT").unwrap_or("unknown");
    format!("kv-server {} (commit {commit}, data format {DATA_FORMAT})", env!("CARGO_PKG_VERSION"))
}

#[cfg(test)]
mod tests;
