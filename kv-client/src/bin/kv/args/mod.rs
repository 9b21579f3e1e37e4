//! The arguments of the command line.

pub(crate) mod dashed_values;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{Parser, Subcommand, ValueEnum};
use kv_client::{
    ClientBuilder, Consistency,
    console::{self, options},
};

use crate::{
    commands::{
        bench,
        cluster::{
            nodes::NodeCommand,
            shards::ShardCommand,
            users::{AuthCommand, UserCommand},
        },
        context::ContextCommand,
        data::{import::Import, lock::Lock},
    },
    options::typed,
};

/// The command line.
#[derive(Debug, Parser)]
#[command(name = "kv", version, about = "Reads, writes, inspects, changes and measures a kv cluster", after_help = EXIT_CODES)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXIT_CODES: &str = "\
Exit codes: 0 done, 1 failure, 2 usage, 3 key not found, 4 condition did not hold, 5 unavailable, 6 deadline passed,
7 denied, 8 outcome unknown (a write may have happened)";

/// Options of all commands.
#[derive(Debug, clap::Args)]
pub(crate) struct Common {
    /// Nodes to begin with, as host:port,host:port; one that answers is enough. With TLS, add
    /// ?tls=ca.pem&cert=user.pem&key=user.key and put all of it in quotes. A token comes from KV_TOKEN or a context
    #[arg(
        long,
        global = true,
        env = "KV_ENDPOINTS",
        hide_env_values = true,
        default_value = "127.0.0.1:7101",
        value_name = "LIST"
    )]
    pub(crate) endpoints: String,
    /// A saved cluster with its token, in place of --endpoints; by default the current one of `kv context list`
    #[arg(long, global = true, env = "KV_CONTEXT", value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// The endpoints with their token, once they are settled.
    #[arg(skip)]
    pub(crate) cluster: Option<ClientBuilder>,
    /// Output format; by default a table on a terminal, and raw in a pipe
    #[arg(short, long, global = true, env = "KV_OUTPUT", value_name = "FORMAT")]
    pub(crate) output: Option<Format>,
    /// Time for each operation, retries included
    #[arg(long, global = true, env = "KV_TIMEOUT", default_value = "5s", value_parser = typed::duration)]
    pub(crate) timeout: Duration,
    /// Time to connect to one node
    #[arg(long, global = true, env = "KV_CONNECT_TIMEOUT", default_value = "2s", value_parser = typed::duration)]
    pub(crate) connect_timeout: Duration,
}

/// The format of the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people
    Table,
    /// One JSON object; scan and watch write one a line
    Json,
    /// The value's exact bytes, the bare number, or lines with tabs between their fields
    Raw,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Read a key
    Get(Get),
    /// Write a key
    Put(Put),
    /// Delete a key, or all keys with a prefix
    Del(Del),
    /// List keys and their values in byte order
    Scan(Scan),
    /// Show, set or remove the time that a key has left
    Ttl(options::Ttl),
    /// Add to a counter
    Incr(options::Incr),
    /// Check, read and write several keys, all at once or not at all
    #[command(after_help = STATEMENTS)]
    Txn {
        /// The file with the statements; by default standard input
        file: Option<PathBuf>,
    },
    /// Show the changes of keys as they happen
    Watch(options::Watch),
    /// Run a command while a lock is held
    Lock(Lock),
    /// Write keys to standard output as JSON lines
    Export(options::Range),
    /// Write the keys of an export to the cluster
    Import(Import),
    /// Show nodes, shards, leaders, terms and lag
    Status(Status),
    /// List, invite, drain and remove nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// List shards, move their replicas and leaderships
    #[command(subcommand)]
    Shard(ShardCommand),
    /// Switch authentication on
    #[command(subcommand)]
    Auth(AuthCommand),
    /// List, add, limit and revoke users, and rotate their tokens
    #[command(subcommand)]
    User(UserCommand),
    /// Show the last administrative acts
    Audit,
    /// Save clusters and tokens under names
    #[command(subcommand)]
    Context(ContextCommand),
    /// Measure throughput and latency
    Bench(Box<bench::Options>),
    /// Print a completion script for a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
}

const STATEMENTS: &str = r#"One statement a line. Each get sees the state before the writes:
  require KEY REVISION
  require-absent KEY
  get KEY
  put KEY VALUE [--ttl DURATION | --keep-ttl]
  del KEY
The keys may lie in any shards. # and a space begin a comment.
'Single quotes' keep text as it is; "double quotes" know \n \r \t \0 \\ \" \xff \u{20ac}.
The same in JSON, one object after the other or in an array:
  {"op":"require","key":"a","revision":7} {"op":"put","key":"a","value":"1","ttl_ms":30000}"#;

/// Lists keys.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Scan {
    #[command(flatten)]
    pub(crate) options: options::Scan,
    /// How fresh the entries must be: linearizable, stale, or bounded=AGE as in bounded=500ms
    #[arg(long, default_value = "linearizable", value_parser = consistency)]
    pub(crate) consistency: Consistency,
}

/// Reads a key.
#[derive(Debug, clap::Args)]
pub(crate) struct Get {
    /// The key
    pub(crate) key: OsString,
    /// How fresh the answer must be: linearizable, stale, or bounded=AGE as in bounded=500ms
    #[arg(long, default_value = "linearizable", value_parser = consistency)]
    pub(crate) consistency: Consistency,
}

/// Writes a key.
#[derive(Debug, clap::Args)]
#[command(after_help = VALUES)]
pub(crate) struct Put {
    /// The key
    pub(crate) key: OsString,
    /// The value; - reads it from standard input
    #[arg(conflicts_with = "file", required_unless_present = "file")]
    pub(crate) value: Option<OsString>,
    /// Read the value from a file
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
    /// Delete the key after this time, as in 30s, 1h30m or 7d; without this or --keep-ttl the key becomes permanent
    #[arg(long, value_name = "DURATION", value_parser = console::ttl)]
    pub(crate) ttl: Option<Duration>,
    /// Keep the deadline that the key has; a new key gets none
    #[arg(long, conflicts_with = "ttl")]
    pub(crate) keep_ttl: bool,
    /// Only if the key is absent
    #[arg(long, conflicts_with = "if_revision")]
    pub(crate) if_absent: bool,
    /// Only if the key is at this revision; 0 = absent
    #[arg(long, value_name = "REVISION")]
    pub(crate) if_revision: Option<u64>,
    /// Show what the key held before
    #[arg(long)]
    pub(crate) previous: bool,
    /// Do not wait for the disks; the write may be lost if its leader loses its leadership
    #[arg(long = "async", conflicts_with_all = ["if_absent", "if_revision", "previous"])]
    pub(crate) is_async: bool,
}

const VALUES: &str = "\
After the key, each word that is no option of put is the value, also if it begins with - as -5, -h and --help do.
Write -- before a key that begins with -, and before a value that is the name of an option:
  kv put -- -key value
  kv put key -- --file";

/// Deletes a key, or many.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("many").conflicts_with_all(["key", "if_revision", "previous", "is_async"]))]
pub(crate) struct Del {
    /// The key
    #[arg(required_unless_present = "many")]
    pub(crate) key: Option<OsString>,
    /// Delete all keys that begin with this, one by one, after a question
    #[arg(long, group = "many")]
    pub(crate) prefix: Option<OsString>,
    /// Delete all keys of the cluster, after a question
    #[arg(long, group = "many")]
    pub(crate) all_keys: bool,
    /// Do not ask
    #[arg(short, long, conflicts_with = "key")]
    pub(crate) yes: bool,
    /// Only if the key is at this revision; 0 = absent
    #[arg(long, value_name = "REVISION")]
    pub(crate) if_revision: Option<u64>,
    /// Show what the key held before
    #[arg(long)]
    pub(crate) previous: bool,
    /// Do not wait for the disks; the delete may be lost if its leader loses its leadership
    #[arg(long = "async", conflicts_with_all = ["if_revision", "previous"])]
    pub(crate) is_async: bool,
}

/// Shows the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    /// Wait at most this long for every shard to have a leader and every node that is needed to be ready and to have caught up
    #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
    pub(crate) wait: Option<Duration>,
    /// Also wait until no replica is moved and no shard is split any more, and the preferred leaders lead
    #[arg(long, requires = "wait")]
    pub(crate) settled: bool,
}

/// Parses the consistency of a read.
pub(crate) fn consistency(text: &str) -> Result<Consistency, String> {
    match text {
        "linearizable" => Ok(Consistency::Linearizable),
        "stale" => Ok(Consistency::Stale),
        _ => match text.strip_prefix("bounded=").map(humantime::parse_duration) {
            Some(Ok(age)) => Ok(Consistency::Bounded(age)),
            _ => Err("write linearizable, stale, or bounded=AGE as in bounded=500ms".to_owned()),
        },
    }
}

/// The text from which [`consistency`] makes this value.
pub(crate) fn consistency_text(consistency: Consistency) -> String {
    match consistency {
        Consistency::Linearizable => "linearizable".to_owned(),
        Consistency::Stale => "stale".to_owned(),
        Consistency::Bounded(age) => {
            format!("bounded={}", humantime::format_duration(age).to_string().replace(' ', ""))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_sound() {
        Args::command().debug_assert();
    }

    #[test]
    fn a_consistency_reads_as_it_is_written() {
        for text in ["linearizable", "stale", "bounded=500ms", "bounded=1m30s"] {
            assert_eq!(consistency_text(consistency(text).unwrap()), text);
        }
        assert!(consistency("bounded=").is_err() && consistency("fresh").is_err());
    }

    #[test]
    fn a_value_comes_from_one_place() {
        assert!(Args::try_parse_from(["kv", "put", "a", "b"]).is_ok());
        assert!(Args::try_parse_from(["kv", "put", "a", "--file", "f"]).is_ok());
        assert!(Args::try_parse_from(["kv", "put", "a"]).is_err());
        assert!(Args::try_parse_from(["kv", "put", "a", "b", "--file", "f"]).is_err());
        assert!(Args::try_parse_from(["kv", "put", "a", "b", "--async", "--if-absent"]).is_err());
    }
}
