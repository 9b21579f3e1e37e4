//! The arguments of the command line.

pub(crate) mod dashed_values;

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use kv_client::console::options;

use crate::{
    commands::{
        backup::{BackupCommand, restore::Restore},
        bench,
        cluster::{
            config::{self, ConfigCommand},
            doctor::{self, Doctor},
            maintenance::UpgradeCommand,
            nodes::NodeCommand,
            shards::ShardCommand,
            status::Status,
            tickets::TicketCommand,
            users::{AuthCommand, UserCommand},
        },
        context::ContextCommand,
        data::{
            blob::BlobCommand,
            count::Count,
            export::Export,
            import::Import,
            keys::{Del, Get, Put},
            lock::LockCommand,
            scan::Scan,
            txn,
        },
        topics::{consume::Consume, manage::TopicCommand, publish::Publish, subscribe::Subscribe},
    },
    options::Common,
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
Exit codes: 0 done, 1 failure, 2 usage, 3 not found, 4 condition did not hold, 5 unavailable, 6 deadline passed,
7 denied, 8 outcome unknown (a write may have happened), 9 a backup is whole but --keep has failed,
10 and 11 the doctor has a warning, or a critical finding";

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
    ///
    /// With --reverse, --from is still the lower bound. If the reader closes the pipe, kv exits silently with 1.
    Scan(Scan),
    /// Count keys and their bytes, and add up counters
    ///
    /// With -o json, the fields are prefix, keys, key_bytes, value_bytes, counters, sum, min and max. The sum is a
    /// string if it does not fit into 64 bits. In a pipe, --by prints the number of keys, a tab and the prefix.
    Count(Count),
    /// Show, set or remove the time that a key has left
    ///
    /// Raw output is the seconds, rounded up, or `none`.
    Ttl(options::Ttl),
    /// Add to a counter
    Incr(options::Incr),
    /// Check, read and write several keys, all at once or not at all
    ///
    /// Quotes count only at the start of a word, so it's needs none. A line such as `put title Issue #12` is refused as
    /// ambiguous. In JSON, values must be strings.
    #[command(after_help = txn::STATEMENTS)]
    Txn {
        /// The file with the statements; by default standard input
        file: Option<PathBuf>,
    },
    /// Show the changes of keys as they happen
    ///
    /// An outage is reported every 30 s. After Ctrl-C or SIGTERM, kv exits with 0.
    Watch(options::Watch),
    /// Run a command while a lock is held
    ///
    /// The signals HUP, INT, QUIT, TERM, USR1 and USR2 are passed on to the command. After a signal during the wait for
    /// the lock, kv exits with 128 plus the signal's number.
    Lock(LockCommand),
    /// Create, show, change and delete topics, and tend their dead messages
    #[command(subcommand)]
    Topic(TopicCommand),
    /// Publish a message to a topic, or one for each line of standard input
    ///
    /// An empty line is an empty message. The input counts as binary from the first line that has a control character
    /// other than tab, form feed or escape, or that ends with LF and is not UTF-8. A binary line loses only its LF or
    /// CR LF.
    Publish(Publish),
    /// Show the messages of a topic as they come
    Subscribe(Subscribe),
    /// Take messages for a group, and run a command for each
    ///
    /// The command's standard input is an unnamed file in TMPDIR. KV_MESSAGE_KEY is empty if the key is longer than 4
    /// KiB or has a zero byte. kv exits with 3 if the topic is deleted, and with 1 if the output is closed.
    ///
    /// Without a command, on Linux, kv acknowledges a message once the pipe's reader has read it. Note that with
    /// --batch, a reader such as `head` reads more than it prints.
    Consume(Consume),
    /// Write keys to standard output as JSON lines
    ///
    /// If a read fails with --snapshot, the last line has only the field `incomplete`, which `kv import` refuses.
    Export(Export),
    /// Write the keys of an export, or of a dump of etcd, to the cluster
    ///
    /// If a key has several entries, the last one wins. Unknown fields are refused.
    Import(Import),
    /// Store, fetch, list and delete files of any size
    #[command(subcommand)]
    Blob(BlobCommand),
    /// Back the cluster up to a directory or an object store; list, verify, read and prune backups
    ///
    /// A new directory must not look like a subcommand: write ./status, not status.
    Backup(BackupCommand),
    /// Restore a backup into an empty cluster, or some of its keys into any
    Restore(Restore),
    /// Show nodes, shards, leaders, terms and lag
    ///
    /// --wait does not wait for a drained, dead or leaving node if that node's shards tolerate one more failure.
    Status(Status),
    /// Look for trouble, present and coming, and say what to do
    #[command(after_help = doctor::EXIT_CODES)]
    Doctor(Doctor),
    /// Show and change the settings of the running cluster
    #[command(subcommand, after_help = config::SETTINGS)]
    Config(ConfigCommand),
    /// List, invite, drain and remove nodes, and ask whether one can stop
    #[command(subcommand)]
    Node(NodeCommand),
    /// List shards, move their replicas and leaderships
    #[command(subcommand)]
    Shard(ShardCommand),
    /// Keep the way back open during an upgrade, and close it
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Switch authentication on
    #[command(subcommand)]
    Auth(AuthCommand),
    /// List, add, limit and revoke users, and rotate their tokens
    #[command(subcommand)]
    User(UserCommand),
    /// Issue, renew and revoke tickets for WebSockets
    #[command(subcommand)]
    Ticket(TicketCommand),
    /// Show the last audit events: changes of users, members and shards
    Audit,
    /// Save clusters and tokens under names
    #[command(subcommand)]
    Context(ContextCommand),
    /// Measure throughput and latency
    ///
    /// The values are random, and do not compress.
    Bench(Box<bench::Options>),
    /// Print a completion script for a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write manual pages
    Man {
        /// The directory for them
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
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
    fn a_value_comes_from_one_place() {
        assert!(Args::try_parse_from(["kv", "put", "a", "b"]).is_ok());
        assert!(Args::try_parse_from(["kv", "put", "a", "--file", "f"]).is_ok());
        assert!(Args::try_parse_from(["kv", "put", "a"]).is_err());
        assert!(Args::try_parse_from(["kv", "put", "a", "b", "--file", "f"]).is_err());
        assert!(Args::try_parse_from(["kv", "put", "a", "b", "--async", "--if-absent"]).is_err());
    }
}
