//! `kv-server` runs one node of a cluster (`serve`) or a whole cluster to try things out (`playground`), and gets a cluster
//! back that has lost a majority of its nodes (`recover`). It also makes certificates (`certificates`)
//! and administrators (`new-administrator`).
//!
//! Everything that is global to the process is set up here: the logger, signals, the limit of open files, the exit
//! code.

mod administrator;
mod certificates;
mod cli;
mod logging;
mod output;
mod playground;
mod recover;
mod serve;
mod tokens;

use std::process::ExitCode;

use clap::Parser;
use kv_server::Trouble;

use crate::cli::{Cli, Command};

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => tokens::without_tokens(error).exit(),
    };
    let _last = match output::begin() {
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
        Some(Command::Recover(recover)) => recover::run(&recover),
        Some(Command::Certificates(wanted)) => certificates::run(wanted),
        Some(Command::NewAdministrator(wanted)) => administrator::run(&wanted),
        None => Ok(ExitCode::SUCCESS),
    };
    ran.unwrap_or_else(|failure| {
        output::print_error(format_args!("kv-server: {failure}"));
        ExitCode::from(failure.trouble.exit_code())
    })
}
