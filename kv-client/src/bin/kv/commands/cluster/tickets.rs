//! `kv ticket`: issues, renews and revokes the access tickets that a WebSocket server accepts.

use std::{ffi::OsStr, time::Duration};

use kv_client::{
    Durability, ErrorKind, Revision, console,
    ticket::{self, RIGHTS_BYTES_MAX, Rights},
};
use serde_json::json;

use crate::{
    input,
    options::Common,
    output::{Format, Output, exit::Exit},
};

/// The subcommands of `kv ticket`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TicketCommand {
    /// Issue a ticket and print it
    ///
    /// The cluster stores only the ticket's hash, so the ticket can't be shown again. Repeat an option to allow several
    /// topics, prefixes or keys.
    Issue(Issue),
    /// Set a new time to live for a ticket; its WebSocket connections stay open
    Renew {
        /// The ticket to renew, or - to read it from standard input
        ticket: String,
        /// The new time to live, counted from now
        #[arg(long, value_name = "DURATION", value_parser = console::ttl)]
        ttl: Duration,
    },
    /// Revoke a ticket and close its WebSocket connections
    Revoke {
        /// The ticket to revoke, or - to read it from standard input
        ticket: String,
    },
}

/// The arguments of `kv ticket issue`.
#[derive(Debug, clap::Args)]
pub(crate) struct Issue {
    /// The ticket holder's name in your application; it does not have to be a cluster user
    user: String,
    /// Grant every permission that the WebSocket server has; such a ticket is meant for backend services, and is
    /// rejected if a browser sends it
    #[arg(long, conflicts_with_all = ["subscribe", "publish", "read", "write", "read_keys", "write_keys"])]
    all: bool,
    /// Allow subscribing to this topic and reading its history; a trailing * matches any suffix
    #[arg(long, value_name = "TOPIC")]
    subscribe: Vec<String>,
    /// Allow publishing to this topic; a trailing * matches any suffix
    #[arg(long, value_name = "TOPIC")]
    publish: Vec<String>,
    /// Allow reading and watching the keys with this prefix, which must end with a separator such as /
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Allow writing the keys with this prefix; this does not grant read access
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Allow reading and watching exactly this key
    #[arg(long = "read-key", alias = "read-keys", value_name = "KEY")]
    read_keys: Vec<String>,
    /// Allow writing exactly this key
    #[arg(long = "write-key", alias = "write-keys", value_name = "KEY")]
    write_keys: Vec<String>,
    /// Accept this prefix of --read or --write although it ends in a letter or digit
    #[arg(long, value_name = "PREFIX")]
    unterminated: Vec<String>,
    /// How long the ticket is valid; required unless --all is given
    #[arg(long, value_name = "DURATION", value_parser = console::ttl, required_unless_present = "all")]
    ttl: Option<Duration>,
}

/// Runs a `kv ticket` subcommand.
pub(crate) async fn run(common: &Common, command: TicketCommand, output: &Output) -> Result<(), Exit> {
    match command {
        TicketCommand::Issue(wanted) => issue(common, wanted, output).await,
        TicketCommand::Renew { ticket, ttl } => {
            let key = key_of(&ticket)?;
            match common.connect().await?.renew(&key, ttl).await {
                Ok(_) => report("renewed", &key, output),
                Err(error) if error.kind() == ErrorKind::Conflict => Err(absent()),
                Err(error) => Err(error.into()),
            }
        }
        TicketCommand::Revoke { ticket } => {
            let key = key_of(&ticket)?;
            // Force a synchronous delete. In a cluster that defaults to async writes, a crash could otherwise bring the
            // ticket back.
            let receipt = common.connect().await?.delete(&key).durability(Durability::Sync).await?;
            if receipt.revision == Some(Revision(0)) { Err(absent()) } else { report("revoked", &key, output) }
        }
    }
}

async fn issue(common: &Common, wanted: Issue, output: &Output) -> Result<(), Exit> {
    let Issue { user, all, subscribe, publish, read, write, read_keys, write_keys, unterminated, ttl } = wanted;
    if !all && [&subscribe, &publish, &read, &write, &read_keys, &write_keys].iter().all(|right| right.is_empty()) {
        let advice = "the ticket would allow nothing; give a right such as --subscribe, --read-key or --all";
        return Err(Exit::Usage(advice.to_owned()));
    }

    let rights = Rights { user, all, subscribe, publish, read, write, read_keys, write_keys, unterminated };
    rights.check().map_err(Exit::Usage)?;
    let value = json!(rights).to_string();
    if value.len() > RIGHTS_BYTES_MAX {
        let advice =
            format!("a ticket's rights can take at most {RIGHTS_BYTES_MAX} bytes; give fewer and wider prefixes");
        return Err(Exit::Usage(advice));
    }
    // During an upgrade, the put may reach a node that doesn't check the prefixes.
    rights.check_new_prefixes().map_err(Exit::Usage)?;

    let ticket = ticket::generate();
    let key = ticket::key_of(&ticket).map_err(Exit::Failure)?;
    let mut put = common.connect().await?.put(&key, value).durability(Durability::Sync);
    if let Some(ttl) = ttl {
        put = put.ttl(ttl);
    }
    put.await.map_err(|error| Exit::stopped(error, "Nobody received the ticket, so it is safe to issue another."))?;

    match output.format {
        Format::Json => output.line(json!({ "ticket": ticket, "key": key })),
        Format::Raw | Format::Table => output.line(ticket),
    }
}

/// Returns the key under which a ticket is stored. `argument` is the ticket itself, or `-` to read it from standard
/// input.
fn key_of(argument: &str) -> Result<String, Exit> {
    let ticket = input::value(Some(OsStr::new(argument)), None)?;
    ticket::key_of(String::from_utf8_lossy(&ticket).trim()).map_err(Exit::Usage)
}

fn absent() -> Exit {
    Exit::Status(3, Some("there is no such ticket: it has expired, was revoked, or is of another cluster".to_owned()))
}

fn report(done: &str, key: &str, output: &Output) -> Result<(), Exit> {
    match output.format {
        Format::Json => output.line(json!({ "key": key })),
        Format::Raw => Ok(()),
        Format::Table => output.line(format!("OK  ticket {done}")),
    }
}
