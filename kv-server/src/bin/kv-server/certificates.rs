//! `kv-server certificates`, which creates a certificate authority and issues certificates for nodes and users.

use std::{path::PathBuf, process::ExitCode};

use clap::Args;
use kv_common::text::shown_path;
use kv_server::{
    Failure,
    tls::{Authority, Issued},
};

use crate::{cli::config_error, output::print_line};

#[derive(Debug, Args)]
pub(crate) struct Certificates {
    /// The directory that holds the certificate authority, and receives the new files.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Create or renew the certificate for the node on this host. Repeat the option for each node. If a node has
    /// several names or IP addresses, separate them with commas. Nodes that share a certificate can use a wildcard:
    /// *.kv.example.
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Create or renew the certificate for this user. When the certificate authority is first created, a certificate
    /// for `admin` is issued as well.
    #[arg(long = "user", value_name = "NAME")]
    users: Vec<String>,
}

/// Validates all host and user names, then issues the certificates and prints their paths.
pub(crate) fn run(Certificates { directory, hosts, mut users }: Certificates) -> Result<ExitCode, Failure> {
    if hosts.is_empty() && users.is_empty() {
        return Err(config_error("pass --host HOST for each node, or --user NAME for a client"));
    }
    let nodes: Vec<Vec<_>> = hosts.iter().map(|names| names.split(',').map(str::trim).collect()).collect();
    nodes.iter().flatten().try_for_each(|host| Authority::hosts(host).map(drop))?;
    users.iter().try_for_each(|user| Authority::user_name(user).map(drop))?;
    let authority = Authority::open(directory)?;
    if authority.is_new() {
        list("a new authority", &authority.files());
        users.retain(|user| user != "admin");
        users.insert(0, "admin".to_owned());
    }
    for names in nodes {
        list(&format!("the node on {}", names.join(" and ")), &authority.node(&names)?);
    }
    for user in users {
        list(&format!("the user {user}"), &authority.user(&user)?);
    }
    print_line("Give each node and user its own two files, and ca.pem. Keep ca.key secret: it can issue certificates.");
    Ok(ExitCode::SUCCESS)
}

fn list(owner: &str, issued: &Issued) {
    let until = humantime::format_rfc3339_seconds(issued.expires).to_string();
    print_line(format_args!(
        "{} and {}: {owner}, until {until:.10}",
        shown_path(&issued.certificate),
        shown_path(&issued.key)
    ));
}
