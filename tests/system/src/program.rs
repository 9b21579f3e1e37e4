//! The command line of `kv-test`. It is in the library so that `check` and `chaos` share one compilation with it.

use std::{
    env, fs,
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::{CommandFactory, Parser};

use crate::{chaos, check};

/// Tests kv, your cluster or your application under faults, and checks histories.
#[derive(Debug, Parser)]
#[command(name = "kv-test", bin_name = "kv-test", version, propagate_version = true)]
enum Program {
    Check(Box<check::Arguments>),
    Chaos(Box<chaos::Options>),
    /// Prints the completions for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Writes manual pages.
    Man {
        /// The directory for them.
        directory: PathBuf,
    },
}

/// Runs the program, as if its first argument were `subcommand` if that is given.
#[must_use]
pub fn main(subcommand: Option<&str>) -> ExitCode {
    let words = ["kv-test"].into_iter().chain(subcommand).map(Into::into);
    let words: Vec<_> = words.chain(env::args_os().skip(1)).collect();

    let written = match Program::try_parse_from(&words) {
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
        // For `check`, clap's usual status 2 means an undecided history.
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
