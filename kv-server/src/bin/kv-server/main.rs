//! `kv-server` runs one node of a cluster (`serve`) or a whole cluster to try things out (`playground`), and gets a cluster
//! back that has lost a majority of its nodes (`recover`). It also makes certificates (`certificates`)
//! and administrators (`new-administrator`), and serves WebSockets (`sockets`).
//!
//! Everything that is global to the process is set up here: the allocator, the logger, signals, the limit of open
//! files, the exit code.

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

use clap::{CommandFactory, Parser};
use kv_client::text::{arguments_have_controls, shown_lines};
use kv_server::{Failure, Trouble};

use crate::cli::{Cli, Command};

/// Under sustained writes glibc's heap fragments, and its allocator then takes four times as much CPU as this one.
#[cfg(not(test))] // The tests count allocations with an allocator of their own.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && arguments_have_controls() => {
            eprintln!("{}", shown_lines(tokens::without_tokens(error).to_string().trim_end()));
            return ExitCode::from(Trouble::Configuration.exit_code());
        }
        Err(error) => tokens::without_tokens(error).exit(),
    };

    let _last = match output::init() {
        Ok(last) => last,
        // Without output there is no way to report the error.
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
        output::print_error(format_args!("kv-server: {failure}"));
        ExitCode::from(failure.trouble.exit_code())
    })
}

fn write_exit_code(what: &str, result: io::Result<()>) -> Result<ExitCode, Failure> {
    result.map_err(|error| Failure::new(Trouble::Disk, format!("{what} can't be written: {error}")))?;
    Ok(ExitCode::SUCCESS)
}
