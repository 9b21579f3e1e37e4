//! `kv-server new-administrator`, which creates an administrator through a node running on this machine.

use std::{path::PathBuf, process::ExitCode};

use kv_server::{Failure, new_administrator};

use crate::output::{print_error, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct NewAdministrator {
    /// The data directory of a running node.
    #[arg(long, env = "KV_DATA", value_name = "DIR")]
    data: PathBuf,
    /// The administrator's name. An existing user with this name is replaced.
    #[arg(long, default_value = "admin")]
    name: String,
}

/// Creates the administrator. Only the token is printed to stdout, so that it can be piped to another program.
pub(crate) fn run(wanted: &NewAdministrator) -> Result<ExitCode, Failure> {
    let (token, unconfirmed) = new_administrator(&wanted.data, &wanted.name)?;
    print_error(format_args!(
        "user {} has all rights; its earlier tokens are revoked, and the new one is shown only now",
        wanted.name
    ));
    for node in unconfirmed {
        print_error(format_args!(
            "node {node} has not confirmed the change, and uses the old user table until it is in contact with \
             another member"
        ));
    }
    print_line(token);
    Ok(ExitCode::SUCCESS)
}
