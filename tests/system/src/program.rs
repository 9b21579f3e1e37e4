//! The command-line interface of `kv-test`. It lives in the library so that it is only compiled once for the `kv-test`,
//! `check` and `chaos` binaries.

use std::{
    env, fs,
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::{CommandFactory, FromArgMatches, Parser, error::ErrorKind};
use kv_client::console::{
    check_paths,
    help::{COLUMNS_MAX, Groups, Layout},
};

use crate::{chaos, check};

/// Test kv, your cluster or your application under faults, and check histories.
#[derive(Debug, Parser)]
#[command(name = "kv-test", bin_name = "kv-test", version, propagate_version = true, max_term_width = COLUMNS_MAX)]
enum Program {
    #[command(option_groups = CHECK)]
    #[command(examples = &[
        "kv-test check history.edn",
        "kv-test check run.jsonl --cluster 127.0.0.1:7101 --page run.html",
        "kv-test check run.jsonl --context staging \\",
        "  --fault 'docker pause kv1' 'docker unpause kv1'",
    ])]
    Check(Box<check::Arguments>),
    #[command(option_groups = CHAOS)]
    #[command(examples = &[
        "kv-test chaos --nemesis kill,partition --secs 30",
        "kv-test chaos --verify './app verify' -- ./app run",
        "kv-test chaos --application-faults -- ./worker",
    ])]
    Chaos(Box<chaos::Options>),
    /// Print a shell completion script.
    Completion {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Generate man pages.
    Man {
        /// The directory to write the man pages to.
        directory: PathBuf,
    },
}

const CHECK: Groups = &[
    ("Jepsen's histories", &["initial", "by_time", "by_line"]),
    ("Reports", &["page", "edn", "key"]),
    ("Record on a cluster", &["cluster", "context", "secs", "workload", "data", "topics", "fault", "fault_secs"]),
    ("Generate a history", &["generate", "clients", "keys", "unknown"]),
];

const CHAOS: Groups = &[
    ("Faults", &["nemesis", "list", "secs", "faults", "every_ms", "seed", "lying_syncs"]),
    ("Cluster", &["nodes", "shards", "aged", "secure", "server", "older", "server_flags", "loopback"]),
    ("Workloads", &["workload", "data", "topics", "snapshots", "publishes", "tasks", "pause_ms", "keys", "patient"]),
    ("Your application", &["verify", "application_faults", "copies", "app_pause_secs", "min_faults", "timeout_secs"]),
    ("Results", &["directory", "keep", "campaign"]),
];

/// Entry point of `kv-test`. If `subcommand` is given, it is inserted before the process's command-line arguments.
pub fn main(subcommand: Option<&str>) -> ExitCode {
    if env::var_os(chaos::keeper::VARIABLE).is_some() {
        return chaos::keeper::main(&env::args_os().skip(1).collect::<Vec<_>>());
    }

    let words = ["kv-test"].into_iter().chain(subcommand).map(Into::into);
    let words: Vec<_> = words.chain(env::args_os().skip(1)).collect();

    let parsed = Program::command().try_get_matches_from(&words).and_then(|matches| {
        check_paths(&matches).map_err(|cause| Program::command().error(ErrorKind::ValueValidation, cause))?;
        Program::from_arg_matches(&matches)
    });

    let written = match parsed {
        Ok(Program::Check(arguments)) => return check::main(&arguments),
        Ok(Program::Chaos(options)) => return chaos::main(&options),
        Ok(Program::Completion { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Program::command(), "kv-test", &mut script);
            io::stdout().write_all(&script)
        }
        Ok(Program::Man { directory }) => {
            fs::create_dir_all(&directory).and_then(|()| clap_mangen::generate_to(Program::command(), &directory))
        }
        // clap normally exits with status 2 on a usage error, but for `check` that means an undecided history.
        Err(wrong) if wrong.use_stderr() && words.get(1).is_some_and(|word| word == "check") => {
            let _ = wrong.print();
            return ExitCode::from(3);
        }
        Err(wrong) => wrong.exit(),
    };

    if let Err(error) = written {
        eprintln!("kv-test: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use kv_client::console::help::flaws;

    use super::*;

    #[test]
    fn the_help_is_wrapped_and_grouped_and_its_examples_parse() {
        assert_eq!(flaws(Program::command()), [""; 0]);
    }
}
