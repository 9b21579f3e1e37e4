//! The `kv-server` binary. It runs one node of a cluster (`serve`) or a whole cluster for experiments (`playground`),
//! and recovers a cluster that lost a majority of its nodes (`recover`). It also creates certificates (`certificates`)
//! and administrators (`new-administrator`), and serves WebSockets (`sockets`).
//!
//! All process-wide state is set up here: the allocator, the logger, signal handling, the open file limit and the exit
//! code.

mod administrator;
mod certificates;
mod cli;
mod logging;
mod output;
mod playground;
mod recover;
mod serve;
mod sockets;
mod supervisor;
mod tokens;

use std::{
    fs,
    io::{self, Write},
    process::ExitCode,
};

use clap::{CommandFactory, FromArgMatches};
use kv_client::console::variables;
// This crate has no code. It only gives the dependencies the features that all of kv's builds share.
use kv_common::text::{arguments_have_controls, shown_lines};
use kv_features as _;
use kv_server::{Failure, Trouble};

use crate::cli::{Cli, Command};

/// The global allocator. Under sustained writes glibc's heap fragments, and its allocator then uses four times as much
/// CPU as mimalloc.
#[cfg(not(test))] // The tests use their own allocator to count allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let matches = match variables::parse(&Cli::command(), std::env::args_os(), |_, _| false) {
        Ok(matches) => matches,
        Err(error) if error.use_stderr() && arguments_have_controls() => {
            eprintln!("{}", shown_lines(tokens::without_tokens(error).to_string().trim_end()));
            return ExitCode::from(Trouble::Configuration.exit_code());
        }
        Err(error) => tokens::without_tokens(error).exit(),
    };
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    let _last = match output::init() {
        Ok(last) => last,
        // Without working output, there is no way to report the error.
        Err(_) => return ExitCode::from(Trouble::Internal.exit_code()),
    };

    if cli.version {
        output::print_line(cli::version());
        return ExitCode::SUCCESS;
    }

    let ran = match cli.command {
        Some(Command::Serve(serve)) => serve::run(*serve),
        Some(Command::Playground(playground)) => playground::run(playground),
        Some(Command::Sockets(sockets)) => sockets::run(*sockets),
        Some(Command::Recover(recover)) => recover::run(&recover),
        Some(Command::Certificates(wanted)) => certificates::run(wanted),
        Some(Command::NewAdministrator(wanted)) => administrator::run(&wanted),
        Some(Command::Completion { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "kv-server", &mut script);
            write_exit_code("the script", io::stdout().write_all(&script))
        }
        Some(Command::Man { directory }) => {
            let pages =
                fs::create_dir_all(&directory).and_then(|()| clap_mangen::generate_to(Cli::command(), &directory));
            write_exit_code("the pages", pages)
        }
        None => Ok(ExitCode::SUCCESS),
    };

    ran.unwrap_or_else(|failure| {
        let mut message = format!("kv-server: {failure}");
        if matches!(failure.trouble, Trouble::Configuration | Trouble::DataDirectory | Trouble::Address) {
            message = variables::explain(&message, &Cli::command(), &matches);
        }
        output::print_error(message);
        ExitCode::from(failure.trouble.exit_code())
    })
}

fn write_exit_code(what: &str, result: io::Result<()>) -> Result<ExitCode, Failure> {
    result.map_err(|error| Failure::new(Trouble::Disk, format!("{what} can't be written: {error}")))?;
    Ok(ExitCode::SUCCESS)
}
