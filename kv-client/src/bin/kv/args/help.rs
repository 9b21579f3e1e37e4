//! The command groups, option groups and footer of the `--help` output.

use kv_client::console::help::Groups;

pub(super) const COMMANDS: Groups = &[
    ("Keys and files", &["get", "put", "del", "scan", "count", "ttl", "incr", "txn", "watch", "lock", "blob"]),
    ("Pub/sub and queues", &["topic", "publish", "subscribe", "consume"]),
    ("Backup and migration", &["backup", "restore", "undo", "export", "import"]),
    ("Cluster", &["init", "status", "doctor", "config", "node", "shard", "upgrade", "bench"]),
    ("Access control", &["auth", "user", "ticket", "audit"]),
    ("Setup", &["context", "completion", "man"]),
];

pub(super) const TOPIC: Groups = &[
    ("Retention", &["max_messages", "max_bytes", "max_age", "when_full"]),
    ("Retries", &["max_attempts", "backoff", "dedup_window"]),
];

pub(super) const BACKUP: Groups = &[
    ("Retention", &["keep", "keep_hourly", "keep_daily", "keep_weekly", "keep_monthly", "protect"]),
    ("Encryption", &["encrypt_to", "no_encryption"]),
];

pub(super) const RESTORE: Groups = &[(
    "What to restore",
    &["at", "prefix", "key", "only_missing", "keep_extra", "add_prefix", "skip_damaged", "with_users"],
)];

pub(super) const UNDO: Groups = &[("What to undo", &["prefix", "from", "to", "skip_changed"])];

pub(super) const BENCH: Groups = &[
    ("Load", &["mix", "out", "rate", "connections", "consistency", "is_async"]),
    ("Keys and values", &["keys", "prefix", "key_bytes", "value_bytes", "distribution", "seed", "fill", "remove"]),
    ("Length of the run", &["duration", "count", "warm_up", "repeat"]),
];

pub(super) const FOOTER: &str = "\
Exit codes:
  0   success
  1   failure
  2   wrong usage
  3   not found
  4   a condition did not hold, or data was left out
  5   the cluster is unavailable
  6   the deadline passed
  7   permission denied
  8   outcome unknown: a write may have happened
  9   the backup is complete, but --keep failed
  10  the doctor has a warning
  11  the doctor has a critical finding

`kv help COMMAND` describes a command and its options.";

#[cfg(test)]
mod tests {
    use clap::{Arg, Command, CommandFactory};
    use kv_client::console::help::{Layout, flaws};

    use crate::args::Args;

    #[test]
    fn the_help_is_wrapped_and_grouped_and_its_examples_parse() {
        assert_eq!(flaws(Args::command()), [""; 0]);
    }

    #[test]
    fn each_kind_of_flaw_is_found() {
        let small = || Command::new("kv").arg(Arg::new("key").required(true));
        let options = "a b c d e f g h i j k l".split(' ').map(|name| Arg::new(name).long(name));
        for (command, flaw) in [
            (Args::command().subcommand(Command::new("new")), "new must be in one group"),
            (small().about("a".repeat(81)), "too wide"),
            (small().args(options), "need headings"),
            (small().examples(&["kv > file"]), "required arguments"),
            (small().leading_examples(&["kv 'a b' \\", "--wrong"]), "'--wrong'"),
            (small().examples(&[&"a ".repeat(41)]), "would break"),
        ] {
            let found = flaws(command).concat();
            assert!(found.contains(flaw), "{flaw}: {found}");
        }
    }

    #[test]
    fn global_options_follow_those_of_the_command() {
        let help = Args::command().try_get_matches_from(["kv", "put", "-h"]).unwrap_err().to_string();
        let (own, global) = help.split_once("Global options:").unwrap();
        assert!(own.contains("--ttl"), "{help}");
        assert!(global.contains("--endpoints <"), "{help}");
    }

    #[test]
    fn the_man_page_and_the_completions_have_every_command() {
        let mut page = Vec::new();
        clap_mangen::Man::new(Args::command()).render(&mut page).unwrap();
        let mut script = Vec::new();
        clap_complete::generate(clap_complete::Shell::Bash, &mut Args::command(), "kv", &mut script);

        let [page, script] = [page, script].map(|bytes| String::from_utf8(bytes).unwrap());
        for name in Args::command().get_subcommands().map(Command::get_name) {
            assert!(page.contains(&format!("kv\\-{name}(1)")), "{name}");
            assert!(script.contains(&format!("kv,{name})")), "{name}");
        }
    }
}
