//! The arguments of the command line.

pub(crate) mod dashed_values;
mod help;

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use kv_client::console::{
    help::{COLUMNS_MAX, Layout},
    options,
};

use crate::{
    commands::{
        backup::{BackupCommand, restore::Restore, undo::UndoCommand},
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
#[command(name = "kv", version, about = "Use and administer a kv cluster", max_term_width = COLUMNS_MAX)]
#[command(command_groups = help::COMMANDS, after_help = help::CLOSING)]
#[command(examples = &["kv put hello world", "kv get hello", "kv --endpoints host1:7101,host2:7101 status"])]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Read a key
    #[command(examples = &["kv get user/1", "kv get user/1 --consistency bounded=500ms -o json"])]
    Get(Get),
    /// Write a key
    #[command(examples = &[
        "kv put user/1 Ada",
        "kv put session/7 active --ttl 30m",
        "kv put user/1 'Ada Lovelace' --if-revision 1",
    ])]
    Put(Put),
    /// Delete a key, or all keys with a prefix
    #[command(examples = &["kv del user/1", "kv del --prefix session/"])]
    Del(Del),
    /// List keys and their values in byte order
    ///
    /// With --reverse, --from is still the lower bound. If the reader closes the pipe, kv exits silently with 1.
    #[command(examples = &["kv scan user/", "kv scan user/ --reverse --limit 10 --keys-only"])]
    Scan(Scan),
    /// Count keys and their bytes, and add up counters
    ///
    /// With -o json, the fields are prefix, keys, key_bytes, value_bytes, counters, sum, min and max. The sum is a
    /// string if it does not fit into 64 bits. In a pipe, --by prints the number of keys, a tab and the prefix.
    #[command(examples = &["kv count user/", "kv count shop/ --by /"])]
    Count(Count),
    /// Show, set or remove a key's time to live
    ///
    /// Raw output is the seconds, rounded up, or `none`.
    #[command(examples = &["kv ttl session/7", "kv ttl session/7 --set 1h"])]
    Ttl(options::Ttl),
    /// Add to a counter
    #[command(examples = &["kv incr visits", "kv incr stock/42 -5"])]
    Incr(options::Incr),
    /// Check, read and write several keys in one transaction
    ///
    /// Quotes count only at the start of a word, so a word like `it's` needs none. A line such as `put title Issue #12`
    /// is refused as ambiguous. In JSON, values must be strings.
    #[command(after_help = txn::STATEMENTS)]
    #[command(examples = &["kv txn transfer.txn"])]
    Txn {
        /// The file with the statements; by default standard input
        file: Option<PathBuf>,
    },
    /// Show the changes of keys as they happen
    ///
    /// An outage is reported every 30 s. After Ctrl-C or SIGTERM, kv exits with 0.
    #[command(examples = &["kv watch user/ --initial", "kv watch --key user/1"])]
    Watch(options::Watch),
    /// Run a command while holding a distributed lock
    ///
    /// The signals HUP, INT, QUIT, TERM, USR1 and USR2 are passed on to the command. After a signal during the wait for
    /// the lock, kv exits with 128 plus the signal's number.
    #[command(examples = &["kv lock locks/migration --wait 5m -- ./migrate"])]
    Lock(LockCommand),
    /// Manage topics, consumer groups and dead-letter queues
    #[command(subcommand)]
    #[command(examples = &[
        "kv topic create news --max-age 7d",
        "kv topic create mails --queue --group senders",
        "kv topic dead mails",
    ])]
    #[command(mut_subcommands = with_groups_of_topics)]
    Topic(TopicCommand),
    /// Publish a message, or one for each line of standard input
    ///
    /// An empty line is an empty message. The input counts as binary from the first line that has a control character
    /// other than tab, form feed or escape, or that ends with LF and is not UTF-8. A binary line loses only its LF or
    /// CR LF.
    #[command(examples = &["kv publish mails 'welcome ada' --delay 15m", "kv publish news < lines.txt"])]
    Publish(Publish),
    /// Show the messages of a topic as they come
    #[command(examples = &["kv subscribe news --from last:10"])]
    Subscribe(Subscribe),
    /// Consume messages in a group, and run a command for each
    ///
    /// The command's standard input is an unnamed file in TMPDIR. KV_MESSAGE_KEY is empty if the key is longer than 4
    /// KiB or has a zero byte. kv exits with 3 if the topic is deleted, and with 1 if the output is closed.
    ///
    /// Without a command, on Linux, kv acknowledges a message once the pipe's reader has read it. Note that with
    /// --batch, a reader such as `head` reads more than it prints.
    #[command(examples = &["kv consume mails --group senders --jobs 8 -- ./send-mail"])]
    Consume(Consume),
    /// Write keys to standard output as JSON lines
    ///
    /// If a read fails with --snapshot, the last line has only the field `incomplete`, which `kv import` refuses.
    #[command(examples = &["kv export user/ --snapshot > users.jsonl"])]
    Export(Export),
    /// Load keys from an export, or from a dump of etcd
    ///
    /// If a key has several entries, the last one wins. Unknown fields are refused.
    #[command(examples = &["kv import users.jsonl"])]
    Import(Import),
    /// Store, fetch, list and delete files of any size
    #[command(subcommand)]
    #[command(examples = &["kv blob put films/trailer.mp4 trailer.mp4", "kv blob get films/trailer.mp4 copy.mp4"])]
    Blob(BlobCommand),
    /// Take, list, verify, read and prune backups
    ///
    /// Only taking a backup needs a cluster. A new directory must not look like a subcommand: write ./status, not
    /// status.
    #[command(option_groups = help::BACKUP)]
    #[command(examples = &["kv backup /var/backups/kv --keep-daily 7", "kv backup list /var/backups/kv"])]
    Backup(BackupCommand),
    /// Restore a whole backup, or some of its keys
    ///
    /// A whole restore needs an empty cluster. With --prefix, --key or --only-missing, the cluster may have keys.
    #[command(option_groups = help::RESTORE)]
    #[command(examples = &["kv restore /var/backups/kv", "kv restore /var/backups/kv --prefix orders/ --only-missing"])]
    Restore(Restore),
    /// Take back the changes between two backups
    ///
    /// Keys that differ between the backups get their earlier state. Later writes stay, so applications may run.
    #[command(option_groups = help::UNDO)]
    #[command(examples = &["kv undo /var/backups/kv --prefix orders/ --from 10m --to 5m --dry-run"])]
    Undo(UndoCommand),
    /// Show nodes, shards, leaders, terms and lag
    ///
    /// --wait does not wait for a drained, dead or leaving node if that node's shards tolerate one more failure.
    #[command(examples = &["kv status", "kv status --wait 5m --settled"])]
    Status(Status),
    /// Diagnose current and coming problems, and suggest fixes
    #[command(after_help = doctor::EXIT_CODES)]
    Doctor(Doctor),
    /// Show and change the settings of the running cluster
    #[command(subcommand, after_help = config::SETTINGS)]
    #[command(examples = &["kv config list", "kv config set move-bytes-per-second 128MiB"])]
    Config(ConfigCommand),
    /// List, invite, drain and remove nodes; check if one can stop
    #[command(subcommand)]
    #[command(examples = &["kv node list", "kv node can-stop 2 --wait 2m", "kv node remove 3 --wait 1h"])]
    Node(NodeCommand),
    /// List and split shards, move replicas, transfer leadership
    #[command(subcommand)]
    #[command(examples = &["kv shard list", "kv shard move 7 --from 1 --to 4 --wait 10m"])]
    Shard(ShardCommand),
    /// Allow rollback during an upgrade, or finalize it
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Enable authentication
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Manage users and their permissions, limits and tokens
    #[command(subcommand)]
    #[command(examples = &["kv user add shop --write orders/ --read prices/", "kv user rotate shop --overlap 1h"])]
    User(UserCommand),
    /// Issue, renew and revoke tickets for WebSockets
    #[command(subcommand)]
    #[command(examples = &["kv ticket issue ada --subscribe 'room.*' --publish room.7 --ttl 1h"])]
    Ticket(TicketCommand),
    /// Show recent changes of users, members and shards
    Audit,
    /// Save the addresses and tokens of clusters, and switch clusters
    #[command(subcommand)]
    #[command(examples = &[
        "kv context add prod 'host1:7101?tls=ca.pem' --token-stdin < admin.token",
        "kv context use prod",
    ])]
    Context(ContextCommand),
    /// Measure throughput and latency
    ///
    /// The values are random, and do not compress.
    #[command(option_groups = help::BENCH)]
    #[command(examples = &["kv bench --mix put --duration 30s --remove", "kv bench --mix get --fill --rate 5000"])]
    Bench(Box<bench::Options>),
    /// Print a completion script for a shell
    #[command(examples = &["kv completion bash > ~/.local/share/bash-completion/completions/kv"])]
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write man pages
    Man {
        /// The directory for them
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

fn with_groups_of_topics(command: clap::Command) -> clap::Command {
    if ["create", "change"].contains(&command.get_name()) { command.option_groups(help::TOPIC) } else { command }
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
