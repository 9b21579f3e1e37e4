//! Flags, environment variables and the configuration file. Every key of the file is also a flag and a `KV_*` variable.
//! A flag overrides a variable, a variable overrides the file, and the file overrides the default.

mod file;
mod keys;
mod sockets;
mod toml_values;
mod typed;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use kv_server::{Failure, disk::DATA_FORMAT};

use self::keys::Keys;
pub(crate) use self::sockets::Sockets;
use crate::{administrator::NewAdministrator, certificates::Certificates};

/// The server of kv, a distributed key-value store.
#[derive(Debug, Parser)]
#[command(name = "kv-server", disable_version_flag = true, arg_required_else_help = true, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    /// Print the version, with the commit and the data format.
    #[arg(long, short = 'V')]
    pub(crate) version: bool,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// Exit codes of a node, which scripts may rely on.
const EXIT_CODES: &str = "\
Exit codes: 0 stopped by a signal after answering all accepted requests; 1 a bug, or killed by a second signal; 2 a
mistake in the configuration, or a cluster that was founded without this node; 3 the data directory is in use, another
node's or cluster's, was wiped, is an older copy, has an unknown format, or is that of a removed node; 4 the data is
damaged; 5 an address can't be listened on; 6 the disk failed or is full";

/// Exit codes of playground scripts.
const PLAYGROUND_EXIT_CODES: &str = "\
With --execute the exit code is that of the first command that fails, as with kv: 0 done, 1 failure, 2 usage, 3 key not
found, 5 unavailable, 6 deadline passed, 8 outcome unknown (a write may have happened)";

/// Exit codes of a socket server.
const SOCKETS_EXIT_CODES: &str = "\
Exit codes: 0 drained after a signal; 1 a bug, or killed by a second signal; 2 a mistake in the configuration; 5 an
address can't be listened on";

/// Exit codes of a recovery.
const RECOVER_EXIT_CODES: &str = "\
Exit codes: 0 done, or without --apply the directories can be used; 1 not confirmed, or a bug; 2 a mistake in the
arguments; 3 a directory is in use, is not that of a member of this cluster, or has an unknown format; 4 a directory is
damaged; 6 a disk failed or is full";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one node of a cluster.
    #[command(after_help = EXIT_CODES)]
    Serve(Box<Serve>),
    /// Run a whole cluster in this process, to try things out.
    #[command(after_help = PLAYGROUND_EXIT_CODES)]
    Playground(Playground),
    /// Serve a cluster's keys and topics to browsers, over WebSockets.
    ///
    /// A socket server stores nothing, and uses one core. Run as many as you need. Each socket shows a ticket, which
    /// `kv ticket` or your backend has issued.
    #[command(after_help = SOCKETS_EXIT_CODES)]
    Sockets(Box<Sockets>),
    /// Get a cluster back that has lost a majority of its nodes for good.
    ///
    /// Reads the data directories that are left, and says what can be lost. With --apply the cluster goes on from them.
    /// Bring all of them to this machine, and stop their nodes first.
    #[command(after_help = RECOVER_EXIT_CODES)]
    Recover(Recover),
    /// Make certificates for nodes and users, valid for a year.
    ///
    /// The first run makes an authority in DIR. Later runs use it again.
    Certificates(Certificates),
    /// Make an administrator and show its token, when all tokens are lost.
    ///
    /// Run it on the machine of a running node, as the node's user. The audit log records it.
    NewAdministrator(NewAdministrator),
    /// Print a completion script for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write manual pages.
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
    /// The nodes that are lost for good, such as 2,3, to be asked for nothing. They must be those that this command names
    /// without --apply.
    #[arg(long, value_delimiter = ',', value_name = "IDS", value_parser = kv_client::text::number::<u64>)]
    pub(crate) lost_nodes: Vec<u64>,
    /// The number of shards of which nothing is left, to be asked for nothing. They begin empty.
    #[arg(long, value_name = "COUNT", value_parser = kv_client::text::number::<usize>)]
    pub(crate) empty_shards: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct Playground {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = kv_client::text::number_within::<u64>(1..=9))]
    pub(crate) nodes: u64,
    /// Number of shards.
    #[arg(long, default_value_t = 12, value_parser = kv_client::text::number::<u32>)]
    pub(crate) shards: u32,
    /// Keep the data in this directory. Without it the data is removed at the end.
    #[arg(long)]
    pub(crate) data: Option<PathBuf>,
    /// Require TLS and switch users on, with an authority that is removed at the end.
    #[arg(long)]
    pub(crate) secure: bool,
    /// Also serve WebSockets, and print their address and a ticket with all rights.
    #[arg(long)]
    pub(crate) sockets: bool,
    /// The web pages that may open sockets, such as `http://localhost:3000`.
    #[arg(long, requires = "sockets", value_delimiter = ',', value_name = "LIST")]
    pub(crate) origins: Vec<String>,
    /// Run these commands, separated by `;`, and exit with their status.
    #[arg(long)]
    pub(crate) execute: Option<String>,
    /// Serve a program: print one line of JSON with the cluster's `url`, then one with the `status` and `output` of each command.
    #[arg(long, conflicts_with = "execute")]
    pub(crate) json: bool,
    /// What to log: error, warn, info, debug, or a filter.
    #[arg(long, env = "KV_LOG_LEVEL", default_value = "error")]
    pub(crate) log_level: String,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Read settings from this TOML file. Its keys are the flags below, with `_` instead of `-`.
    #[arg(long, env = "KV_CONFIG")]
    pub(crate) config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) keys: Keys,
}

impl Serve {
    /// Merges all sources.
    pub(crate) fn keys(self) -> Result<Keys, Failure> {
        let file = match &self.config {
            Some(path) => file::read(&typed::path(path.clone()))?.tidied(),
            None => Keys::default(),
        };
        Ok(self.keys.tidied().or(file))
    }
}

/// Version, commit and data format.
pub(crate) fn version() -> String {
    let commit = option_env!("KV_COMMIT").unwrap_or("unknown");
    format!("kv-server {} (commit {commit}, data format {DATA_FORMAT})", env!("CARGO_PKG_VERSION"))
}

#[cfg(test)]
mod tests;
