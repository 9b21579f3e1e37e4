//! Command-line flags, environment variables and the configuration file. Every key in the file is also a flag and a
//! `KV_*` variable. Flags override variables, variables override the file, and the file overrides the defaults.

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
pub(crate) use self::{keys::config_error, sockets::Sockets};
use crate::{administrator::NewAdministrator, certificates::Certificates};

/// The server for kv, a distributed key-value store.
#[derive(Debug, Parser)]
#[command(name = "kv-server", disable_version_flag = true, arg_required_else_help = true, max_term_width = COLUMNS_MAX)]
#[command(after_help = help::NODE_EXIT_CODES, examples = help::SERVE_EXAMPLES)]
pub(crate) struct Cli {
    /// Print the version, including the commit and the data format.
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
    /// Serve a cluster's keys and topics to browsers over WebSockets.
    ///
    /// A socket server is stateless and uses one core, so run as many as you need. Each client authenticates with a
    /// ticket issued by `kv ticket` or by your backend.
    #[command(after_help = help::SOCKETS_EXIT_CODES)]
    #[command(option_groups = help::SOCKETS)]
    #[command(examples = &["kv-server sockets --origins http://localhost:3000"])]
    Sockets(Box<Sockets>),
    /// Recover a cluster that has permanently lost a majority of its nodes.
    ///
    /// Reads the surviving data directories and reports what data may be lost. With --apply, modifies them so that the
    /// cluster can restart from them. First stop the surviving nodes, and bring all of their directories to this
    /// machine.
    ///
    /// A recovery skips checkpoint files that are missing or corrupt, and the files that depend on them. The report
    /// lists these files. If you have an intact copy of one, put it back before you pass --apply. The replica otherwise
    /// uses an older checkpoint, or counts as lost if its write-ahead log doesn't go back that far. A file that can't
    /// be read at all causes exit code 6; move it out of the data directory to have it treated as missing.
    ///
    /// If any file of a replica is skipped, all its files are first saved in set-aside/recovery-N in the data
    /// directory. So is the write-ahead log, if a discarded replica may have writes that no other replica has. kv never
    /// deletes these copies. If the disk has no space for them, make set-aside a symbolic link to another disk.
    ///
    /// For a host with several nodes, pass its data directory. If only a member-K subdirectory has survived, pass that
    /// subdirectory, and afterwards use it as --data on a machine of its own.
    #[command(after_help = help::RECOVER_EXIT_CODES)]
    #[command(examples = &["kv-server recover data/1", "kv-server recover data/1 --apply"])]
    Recover(Recover),
    /// Create TLS certificates for nodes and users, valid for a year.
    ///
    /// The first run creates a certificate authority (CA) in DIR. Later runs reuse it.
    #[command(examples = &["kv-server certificates certs --host host1 --host host2 --host host3"])]
    Certificates(Certificates),
    /// Create an administrator and print its token. Use this if all tokens are lost.
    ///
    /// Run it on the machine of a running node, as the same OS user as the node. The action is recorded in the audit
    /// log.
    NewAdministrator(NewAdministrator),
    /// Print a completion script for a shell.
    Completion {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write man pages.
    Man {
        /// The directory to write the man pages to.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The data directories of all surviving nodes.
    #[arg(required = true, value_name = "DIR")]
    pub(crate) directories: Vec<PathBuf>,
    /// Perform the recovery: modify the data directories so that the cluster can restart from them. Without this
    /// option, nothing is changed.
    #[arg(long)]
    pub(crate) apply: bool,
    /// If a data directory's write-ahead log is missing or corrupt, use only the directory's checkpoints. Writes after
    /// those checkpoints are lost.
    #[arg(long)]
    pub(crate) from_checkpoints: bool,
    /// Confirm without a prompt that these nodes are lost, for example 2,3. They must match the nodes that this command
    /// lists when run without --apply.
    #[arg(long, value_delimiter = ',', value_name = "IDS", value_parser = kv_common::text::number::<u64>)]
    pub(crate) lost_nodes: Vec<u64>,
    /// Confirm without a prompt that this many shards have no surviving replica. These shards restart empty.
    #[arg(long, value_name = "COUNT", value_parser = kv_common::text::number::<usize>)]
    pub(crate) empty_shards: Option<usize>,
    /// Start new revisions and fencing tokens at this number or higher. This is required if the data's revisions are
    /// ahead of this machine's clock.
    #[arg(long, value_name = "N", value_parser = kv_common::text::number::<u64>)]
    pub(crate) min_revision: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct Playground {
    /// Number of nodes in the cluster.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = kv_common::text::number_within::<u64>(1..=9))]
    pub(crate) nodes: u64,
    /// Number of shards in the cluster.
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = kv_common::text::number::<u32>)]
    pub(crate) shards: u32,
    /// Keep the data in this directory. If omitted, the data is deleted on exit.
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Require TLS and authentication, using a temporary CA that is deleted on exit.
    #[arg(long)]
    pub(crate) secure: bool,
    /// Also run a WebSocket server, and print its address and a ticket with all permissions.
    #[arg(long)]
    pub(crate) sockets: bool,
    /// Web origins that may open WebSockets, such as `http://localhost:3000`.
    #[arg(long, requires = "sockets", value_delimiter = ',', value_name = "LIST")]
    pub(crate) origins: Vec<String>,
    /// Run these commands, separated by `;`, and exit with their status.
    #[arg(long, value_name = "COMMANDS")]
    pub(crate) execute: Option<String>,
    /// For use by programs: print one line of JSON with the cluster's `url` and `http` address, then one line per
    /// command with its `status` and `output`.
    #[arg(long, conflicts_with = "execute")]
    pub(crate) json: bool,
    /// The log level: error, warn, info, debug, or a filter.
    #[arg(long, env = "KV_LOG_LEVEL", value_name = "LEVEL", default_value = "error")]
    pub(crate) log_level: String,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Read settings from this TOML file. Its keys are the flags below, with `_` instead of `-`.
    ///
    /// A boolean is true, yes, on or 1, or false, no, off or 0. Keywords are case-insensitive, numbers may contain
    /// underscores, and spaces and quotes around a value are ignored. Paths can't start with ~ or a variable, because
    /// kv doesn't expand them.
    #[arg(long, env = "KV_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Check the settings, addresses and TLS files, and exit. This writes nothing, and works while the node is running.
    ///
    /// It doesn't open the data directory or the audit log, test whether the ports are free, or contact other nodes.
    #[arg(long)]
    pub(crate) check: bool,
    #[command(flatten)]
    pub(crate) keys: Keys,
}

impl Serve {
    /// Merges the settings from flags, environment variables and the configuration file, in that order of precedence.
    pub(crate) fn keys(self) -> Result<Keys, Failure> {
        let file = match &self.config {
            Some(path) => file::read(&flag_values::path(path.clone()))?.normalized(),
            None => Keys::default(),
        };
        file.check_data_in_file(&self.keys)?;
        Ok(self.keys.normalized().or(file))
    }
}

/// Returns the text for `--version`: the release, the commit and the data format.
pub(crate) fn version() -> String {
    let commit = option_env!("KV_COMMIT").unwrap_or("unknown");
    format!("kv-server {} (commit {commit}, data format {DATA_FORMAT})", env!("CARGO_PKG_VERSION"))
}

#[cfg(test)]
mod tests;
