//! Command-line argument definitions for `kv`.

pub(crate) mod dashed_values;
mod help;
pub(crate) mod patterns;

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
            init::Init,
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

/// The parsed command line of `kv`.
#[derive(Debug, Parser)]
#[command(name = "kv", version, about = "Use and administer a kv cluster", max_term_width = COLUMNS_MAX)]
#[command(command_groups = help::COMMANDS, after_help = help::FOOTER)]
#[command(examples = &["kv put hello world", "kv get hello", "kv --endpoints host1:7101,host2:7101 status"])]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The top-level subcommands of `kv`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Read a key
    #[command(examples = &["kv get user/1", "kv get user/1 --consistency bounded=500ms -o json"])]
    Get(Get),
    /// Write a key
    ///
    /// A value of - reads standard input. After --, it is rejected, so that a script never reads its own input by
    /// accident. `kv put --file - -- KEY` stores any value.
    ///
    /// put, del, ttl and txn refuse to change part of a topic or blob. Use `kv topic delete` or `kv blob rm`.
    #[command(examples = &[
        "kv put user/1 Ada",
        "kv put session/7 active --ttl 30m",
        "kv put user/1 'Ada Lovelace' --if-revision 1",
    ])]
    Put(Put),
    /// Delete a key, or all keys with a prefix
    ///
    /// A prefix is not a pattern. If it contains *, del and export fail unless a key matches, and other commands print
    /// a warning.
    #[command(examples = &["kv del user/1", "kv del --prefix session/"])]
    Del(Del),
    /// List keys and their values in byte order
    ///
    /// With --reverse, --from is still the lower bound. If the output pipe is closed, kv exits with status 1 and prints
    /// no error.
    ///
    /// Unless you pass -o raw explicitly, each piped entry stays on one line: a value's final newline ends the line,
    /// and other line breaks, as well as tabs in keys, are escaped. If that alters any entry, kv prints the whole list
    /// and exits with status 1. With -o json, keys and values that are not valid UTF-8 appear in `key_hex` and
    /// `value_hex`.
    #[command(examples = &["kv scan user/", "kv scan user/ --reverse --limit 10 --keys-only"])]
    Scan(Scan),
    /// Count keys and their bytes, and add up counters
    ///
    /// With -o json, the fields are prefix, keys, key_bytes, value_bytes, counters, sum, min and max. The sum is a
    /// string if it does not fit in 64 bits. When output is piped, --by prints one line per group: the key count, a tab
    /// and the prefix.
    #[command(examples = &["kv count user/", "kv count shop/ --by /"])]
    Count(Count),
    /// Show, set or remove a key's time to live
    ///
    /// Raw output is the remaining time in seconds, rounded up, or `none`.
    #[command(examples = &["kv ttl session/7", "kv ttl session/7 --set 1h"])]
    Ttl(options::Ttl),
    /// Increment or decrement a counter
    ///
    /// If the result would violate a bound, nothing changes and the exit code is 4. Only the bound that the counter
    /// moves towards applies, and an amount of 0 checks both.
    ///
    /// With -o json, a violated bound prints the key and the unchanged value, in the fields key and counter.
    #[command(examples = &["kv incr visits", "kv incr stock/42 -5 --at-least 0"])]
    Incr(options::Incr),
    /// Check, read and write several keys in one transaction
    ///
    /// In a statement, a quote is special only at the start of a word, so a word like `it's` needs no quoting. A line
    /// such as `put title Issue #12` is rejected, because the # could be part of the value or start a comment. In JSON
    /// input, values must be strings.
    ///
    /// When output is piped, each line has the operation's name, followed by the key, revision and value.
    #[command(after_help = txn::STATEMENTS)]
    #[command(examples = &["kv txn transfer.txn"])]
    Txn {
        /// The file to read statements from; defaults to standard input
        file: Option<PathBuf>,
    },
    /// Watch keys and print changes as they happen
    ///
    /// During an outage, kv prints a warning every 30 s. On Ctrl-C or SIGTERM, it exits with status 0.
    ///
    /// If the nodes no longer have the changes that the watch needs, kv prints history-lost and lists the keys again,
    /// followed by synced. With --catch-up, it prints only the latest change of each changed key, between catching-up
    /// and caught-up. By default, that works for a token up to a day old.
    ///
    /// When output is piped, each line has the event, key and value. With -o json, the output begins with a started
    /// event, every line includes a token for --after, and an idle watch prints a progress event about every 5 s. On
    /// Linux, watch and subscribe exit with status 1 as soon as the pipe's reader exits, so `kv watch --key ready
    /// --initial | grep -m 1 yes` waits for a value.
    #[command(examples = &["kv watch user/ --initial", "kv watch --key user/1"])]
    Watch(options::Watch),
    /// Run a command while holding a distributed lock
    ///
    /// The signals HUP, INT, QUIT, TERM, USR1 and USR2 are forwarded to the command. If a signal arrives while kv is
    /// still waiting for the lock, kv exits with 128 plus the signal number.
    ///
    /// If a signal kills the command, kv also exits with 128 plus its number. Statuses 126 and 127 mean that the
    /// command could not be started. `kv get` on the lock's name shows who holds it.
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
    /// An empty line publishes an empty message. A line with a NUL byte or a lone CR is rejected, so publish a binary
    /// message with --file.
    #[command(examples = &["kv publish mails 'welcome ada' --delay 15m", "kv publish news < lines.txt"])]
    Publish(Publish),
    /// Print a topic's messages as they arrive
    #[command(examples = &["kv subscribe news --from last:10"])]
    Subscribe(Subscribe),
    /// Consume messages in a group, and run a command for each
    ///
    /// The command reads the message from standard input, which is an anonymous temporary file in TMPDIR. The
    /// environment variable KV_MESSAGE_KEY holds the message's key, but is empty if the key is larger than 4 KiB or
    /// contains a NUL byte. kv exits with status 3 if the topic is deleted, and with 1 if standard output is closed.
    ///
    /// Without a command, kv prints the messages. If the output is a pipe, on Linux, kv acknowledges each message once
    /// it has been read from the pipe. Note that with --batch, a program such as `head` reads more messages than it
    /// prints. Unless you pass -o raw or -o json, kv doesn't print a message of several lines to a pipe or file. Its
    /// attempt fails, and kv continues with the next message.
    #[command(examples = &["kv consume mails --group senders --jobs 8 -- ./send-mail"])]
    Consume(Consume),
    /// Write keys to standard output as JSON lines
    ///
    /// The keys are read from one snapshot. If an export fails or is interrupted, it ends with an unfinished entry, or
    /// with a line whose only field is `incomplete`. `kv import` rejects both, and empty input too. An export of no
    /// keys is written as `[]`.
    #[command(examples = &["kv export user/ > users.jsonl"])]
    Export(Export),
    /// Load keys from a kv export or an etcd dump
    ///
    /// If a key appears more than once, the last entry wins. Unknown fields are rejected. The JSON text of an
    /// entry can be up to 16 MiB, although its value is limited to 1 MiB.
    #[command(examples = &["kv import users.jsonl", "kv import users.jsonl --add-prefix staging/"])]
    Import(Import),
    /// Store, fetch, list and delete files of any size
    #[command(subcommand)]
    #[command(examples = &["kv blob put films/trailer.mp4 trailer.mp4", "kv blob get films/trailer.mp4 copy.mp4"])]
    Blob(BlobCommand),
    /// Take, list, verify, read and prune backups
    ///
    /// Only taking a backup needs a running cluster. If the name of a new backup directory looks like a subcommand,
    /// write it as a path: ./status instead of status.
    #[command(option_groups = help::BACKUP)]
    #[command(examples = &["kv backup /var/backups/kv --keep-daily 7", "kv backup list /var/backups/kv"])]
    Backup(BackupCommand),
    /// Restore a whole backup, or some of its keys
    ///
    /// A full restore needs an empty cluster. With --prefix, --key or --only-missing, the cluster may already contain
    /// keys. If such a restore leaves out a topic, a blob or tickets, kv writes the rest and exits with status 4.
    #[command(option_groups = help::RESTORE)]
    #[command(examples = &["kv restore /var/backups/kv", "kv restore /var/backups/kv --prefix orders/ --only-missing"])]
    Restore(Restore),
    /// Revert the changes made between two backups
    ///
    /// Keys that differ between the two backups are reverted to their earlier state. Later writes are preserved, so
    /// applications can keep running.
    #[command(option_groups = help::UNDO)]
    #[command(examples = &["kv undo /var/backups/kv --prefix orders/ --from 10m --to 5m --dry-run"])]
    Undo(UndoCommand),
    /// Show nodes, shards, leaders, terms and lag
    ///
    /// --wait ignores a node that is drained, dead or being removed, provided that its shards can tolerate one more
    /// failure without it.
    ///
    /// With -o json, `node_failures_tolerated` and `zone_failures_tolerated` say how many more nodes or zones can fail
    /// without any shard losing its quorum. `shards_missing_replicas` counts the shards with too few live replicas, and
    /// `notes` lists problems and pending changes.
    #[command(examples = &["kv status", "kv status --wait 5m --settled"])]
    Status(Status),
    /// Create a new cluster from nodes that are waiting for it
    ///
    /// Run it once, with the address of any initial node. It changes nothing if the cluster exists, so it is safe to
    /// repeat after a failure.
    ///
    /// Don't run it whenever nodes start: if they had lost their directories, they would serve a new, empty cluster.
    #[command(examples = &["kv init --endpoints host1:7101"])]
    Init(Init),
    /// Diagnose current and upcoming problems, and suggest fixes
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
    ///
    /// Refer to a shard by its number or as meta, and to a node as 2 or n2.
    #[command(subcommand)]
    #[command(examples = &["kv shard list", "kv shard move 7 --from 1 --to 4 --wait 10m"])]
    Shard(ShardCommand),
    /// Keep rollback possible during an upgrade, or finalize the upgrade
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
    /// Show recent changes to users, members and shards
    Audit,
    /// Save cluster addresses and tokens, and switch between clusters
    #[command(subcommand)]
    #[command(examples = &[
        "kv context add prod 'host1:7101?tls=ca.pem' --token-stdin < admin.token",
        "kv context use prod",
    ])]
    Context(ContextCommand),
    /// Measure throughput and latency
    ///
    /// The generated values are random and incompressible.
    ///
    /// Failed operations are counted but don't fail the run, so you can measure across an outage. With --count, any
    /// failed operation fails the run. Every run fails if no operation succeeds. kv then exits with status 1, or with 8
    /// if a failed put may have been applied.
    #[command(option_groups = help::BENCH)]
    #[command(examples = &["kv bench --mix put --duration 30s --remove", "kv bench --mix get --fill --rate 5000"])]
    Bench(Box<bench::Options>),
    /// Print a shell completion script
    #[command(examples = &["kv completion bash > ~/.local/share/bash-completion/completions/kv"])]
    Completion {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Generate man pages
    Man {
        /// The directory to write the man pages to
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
    fn the_command_line_definition_is_valid() {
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
