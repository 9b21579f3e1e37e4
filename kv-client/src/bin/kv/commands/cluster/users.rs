//! The `auth`, `user` and `audit` commands.
//!
//! Commands that change users print only the new token, if any, to standard output, so that it can be piped. Status
//! messages go to standard error.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStrExt,
    time::{Duration, SystemTime},
};

use clap::{Subcommand, ValueEnum};
use kv_client::{
    NodeId,
    admin::{Changed, Limits, NewToken, Rights, User, UserList},
};
use serde_json::{Value, json};

use crate::{
    options::{Common, typed},
    output::{Format, Output, exit::Exit, json_bytes, shown, table},
};

/// The subcommands of `auth`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Enable authentication permanently, and print the first administrator's token
    Enable {
        /// The administrator's name
        #[arg(long, default_value = "admin", value_name = "NAME")]
        administrator: String,
        /// Existing users to keep, such as app,metrics; all other users are removed
        #[arg(long, value_name = "NAMES", value_delimiter = ',')]
        keep: Vec<String>,
    },
}

/// The subcommands of `user`.
#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Show all users with their permissions and limits
    List,
    /// Add a user and print its token, which is shown only once
    #[command(override_usage = "kv user add [OPTIONS] <NAME> <--read <PREFIX>|--write <PREFIX>|...>")]
    Add(Grant),
    /// Replace a user's permissions
    #[command(override_usage = "kv user rights [OPTIONS] <NAME> <--read <PREFIX>|--write <PREFIX>|...>")]
    Rights(Grant),
    /// Remove a user and terminate its open requests
    Revoke {
        /// The name of the user to remove
        name: String,
    },
    /// Issue a new token for a user and print it; it is shown only once
    Rotate {
        /// The name of the user whose token to replace
        name: String,
        /// How long the current token remains valid; 0 invalidates it immediately
        #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = typed::duration)]
        overlap: Duration,
    },
    /// Set a user's rate and connection limits, which apply per node; 0 removes a limit
    #[command(group = clap::ArgGroup::new("limit").required(true).multiple(true))]
    #[command(override_usage = "kv user limit [OPTIONS] <NAME> <--operations <NUMBER>|--bytes <SIZE>|...>")]
    Limit {
        /// The name of the user to limit
        name: String,
        /// Maximum number of operations per second
        ///
        /// A watch or scan counts as one operation, but a scan by `kv` or a client library counts once for every page
        /// from each shard. Opening a snapshot counts once per shard. It succeeds even if that exceeds the limit, and
        /// the user's next operations are then rejected until the average rate is within the limit. Renewals of locks,
        /// registrations, claimed messages and snapshots count too, but go before the user's other operations.
        #[arg(long, group = "limit", value_name = "NUMBER", value_parser = kv_common::text::number::<u32>)]
        operations: Option<u32>,
        /// Maximum bytes of keys and values per second, such as 10MiB
        ///
        /// Both sent and received bytes count. Concurrent gets can briefly exceed the limit. Open scans and watches
        /// slow down rather than fail. Each read of a gRPC or HTTP subscription waits until the request's deadline, but
        /// at most 60 s, and then fails.
        #[arg(long, group = "limit", value_name = "SIZE", value_parser = typed::size_within(0..=u32::MAX))]
        bytes: Option<u32>,
        /// Maximum number of open connections; each client needs up to two
        ///
        /// A client opens one connection to each node for ordinary calls, and one for its idle subscribers and
        /// consumers. It also opens one connection for every 128 watches. A client that gets no connection at all
        /// reports that the cluster is unavailable.
        #[arg(long, group = "limit", value_name = "NUMBER", value_parser = kv_common::text::number::<u32>)]
        connections: Option<u32>,
    },
}

/// A user name and the permissions to grant, as passed to `kv user add` and `kv user rights`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("right").required(true).multiple(true))]
pub(crate) struct Grant {
    /// The user's name
    name: String,
    /// Allow reading the keys with this prefix; can be repeated
    #[arg(long, group = "right", value_name = "PREFIX")]
    read: Vec<OsString>,
    /// Allow reading and writing the keys with this prefix; can be repeated
    #[arg(long, group = "right", value_name = "PREFIX")]
    write: Vec<OsString>,
    /// Accept this prefix of --read or --write although it ends in a letter or digit
    ///
    /// A new prefix must otherwise end in a separator such as /, because tenant1 also covers tenant10/.
    #[arg(long, value_name = "PREFIX")]
    unterminated: Vec<OsString>,
    /// Allow reading and writing all keys; --all-keys=read allows only reading
    #[arg(long, group = "right", value_name = "RIGHT", num_args = 0..=1, require_equals = true, default_missing_value = "write")]
    all_keys: Option<KeyPermission>,
    /// Allow reading the cluster status and metrics
    #[arg(long, group = "right")]
    monitor: bool,
    /// Allow taking backups, which contain all keys and all users
    #[arg(long, group = "right")]
    backup: bool,
    /// Allow changing the cluster and its users; includes --monitor
    #[arg(long, group = "right")]
    admin: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum KeyPermission {
    Read,
    Write,
}

impl Grant {
    fn rights(&self) -> Rights {
        let rights = self.read.iter().fold(Rights::default(), |rights, prefix| rights.read(prefix.as_bytes()));
        let rights = self.write.iter().fold(rights, |rights, prefix| rights.write(prefix.as_bytes()));
        let mut rights = self.unterminated.iter().fold(rights, |rights, prefix| rights.unterminated(prefix.as_bytes()));
        rights.read_all = self.all_keys == Some(KeyPermission::Read);
        rights.write_all = self.all_keys == Some(KeyPermission::Write);
        rights.monitor = self.monitor;
        rights.admin = self.admin;
        rights.backup = self.backup;
        rights
    }
}

/// Runs a subcommand of `auth`.
pub(crate) async fn auth(common: &Common, command: AuthCommand, output: &Output) -> Result<(), Exit> {
    let AuthCommand::Enable { administrator, keep } = command;
    let admin = common.connect().await?.admin();
    let before = admin.users().await.map_err(Exit::Users)?.users;
    let keep: Vec<_> = keep.iter().map(|name| name.trim()).collect();
    if let Some(name) = keep.iter().find(|name| before.iter().all(|user| user.name != **name)) {
        return Err(Exit::Usage(format!("there is no user {name:?} to keep; `kv user list` shows all")));
    }
    let issued = admin.enable_authentication(&administrator, &keep).await.map_err(Exit::Users)?;
    for User { name, rights, .. } in before.iter().filter(|user| user.name != administrator) {
        eprintln!("user {name} {}: {rights}", if keep.contains(&name.as_str()) { "stays" } else { "is removed" });
    }
    report_token(&format!("authentication is on, and user {administrator} has all rights"), &issued, output)
}

/// Runs a subcommand of `user`.
pub(crate) async fn run(common: &Common, command: UserCommand, output: &Output) -> Result<(), Exit> {
    let admin = common.connect().await?.admin();
    let (changed, done) = match command {
        UserCommand::List => return list(&admin.users().await.map_err(Exit::Users)?, output),
        UserCommand::Add(grant) => {
            let issued = admin.add_user(&grant.name, grant.rights()).await.map_err(Exit::Users)?;
            return report_token(&format!("user {} is added: {}", grant.name, grant.rights()), &issued, output);
        }
        UserCommand::Rotate { name, overlap } => {
            let issued = admin.rotate_token(&name, overlap).await.map_err(Exit::Users)?;
            let end = match issued.old_token_until {
                Some(until) => format!("expires at {}", time(until)),
                None if overlap.as_secs() == 0 => "has expired".to_owned(),
                None => "expires at the end of the overlap".to_owned(),
            };
            return report_token(&format!("the old token of user {name} {end}"), &issued, output);
        }
        UserCommand::Rights(grant) => {
            let done = format!("user {} has these rights now: {}", grant.name, grant.rights());
            (admin.set_rights(&grant.name, grant.rights()).await, done)
        }
        UserCommand::Revoke { name } => (admin.revoke_user(&name).await, format!("user {name} is revoked")),
        UserCommand::Limit { name, operations, bytes, connections } => {
            let limits = Limits { operations, bytes, connections };
            (admin.limit_user(&name, limits).await, format!("the limits of user {name} are set"))
        }
    };

    report(&done, None, &changed.map_err(Exit::Users)?, output)
}

/// Runs `kv audit`, which prints the cluster's audit log.
pub(crate) async fn audit(common: &Common, output: &Output) -> Result<(), Exit> {
    let acts = common.connect().await?.admin().acts().await.map_err(Exit::Users)?;
    if output.format == Format::Json {
        let acts = acts.iter().map(|act| {
            json!({
                "number": act.number, "time": time(act.time), "node": act.node.0,
                "user": act.user, "from": act.address, "what": act.what,
            })
        });
        return output.line(json!({ "acts": acts.collect::<Vec<_>>() }));
    }
    let rows = acts.iter().map(|act| {
        let [user, from, what] = [&act.user, &act.address, &act.what].map(|text| shown(text.as_bytes()));
        [act.number.to_string(), time(act.time), act.node.to_string(), user, from, what]
    });
    output.line(table(["ACT", "TIME", "NODE", "USER", "FROM", "WHAT"], rows.collect()))
}

fn report_token(done: &str, issued: &NewToken, output: &Output) -> Result<(), Exit> {
    report(&format!("{done}; the new token is shown only now"), Some(issued.token.reveal()), &issued.changed, output)
}

fn report(done: &str, token: Option<&str>, changed: &Changed, output: &Output) -> Result<(), Exit> {
    eprintln!("{done}");
    if !changed.is_enabled {
        eprintln!("{AUTH_DISABLED_MESSAGE}");
    }
    match (output.format, token) {
        (Format::Json, _) => output.line(
            json!({ "token": token, "enabled": changed.is_enabled, "unconfirmed": numbers(&changed.unconfirmed) }),
        )?,
        (_, Some(token)) => output.line(token)?,
        (_, None) => {}
    }
    unconfirmed(&changed.unconfirmed).map_or(Ok(()), |message| Err(Exit::NotReady { message, waited: true }))
}

const AUTH_DISABLED_MESSAGE: &str =
    "authentication is off: rights and limits apply only after `kv auth enable --keep NAMES`";

fn unconfirmed(nodes: &[NodeId]) -> Option<String> {
    let names: Vec<_> = nodes.iter().map(|node| format!("node {node}")).collect();
    let advice = "such a node applies the old rules until it hears from another member, so stop it if clients reach it";
    (!names.is_empty()).then(|| format!("not confirmed by {}; {advice}", names.join(", ")))
}

fn list(list: &UserList, output: &Output) -> Result<(), Exit> {
    if output.format == Format::Json {
        let users: Vec<_> = list.users.iter().map(as_json).collect();
        return output
            .line(json!({ "enabled": list.is_enabled, "users": users, "unconfirmed": numbers(&list.unconfirmed) }));
    }
    let rows = list.users.iter().map(|User { name, rights, limits, old_token_until, .. }| {
        let named =
            [(limits.operations, "operations/s"), (limits.bytes, "bytes/s"), (limits.connections, "connections")];
        let limits =
            named.iter().filter_map(|(limit, unit)| Some(format!("{} {unit}", limit.filter(|limit| *limit > 0)?)));
        [
            shown(name.as_bytes()),
            rights.to_string(),
            limits.collect::<Vec<_>>().join(", "),
            old_token_until.map_or_default(time),
        ]
    });
    output.line(table(["USER", "RIGHTS", "LIMITS", "OLD TOKEN ENDS"], rows.collect()))?;
    if let Some(note) =
        if list.is_enabled { unconfirmed(&list.unconfirmed) } else { Some(AUTH_DISABLED_MESSAGE.to_owned()) }
    {
        eprintln!("{note}");
    }
    Ok(())
}

fn as_json(User { name, rights, limits, old_token_until, .. }: &User) -> Value {
    let prefix = |bytes: &bytes::Bytes| {
        let mut object = json!({});
        json_bytes(&mut object, "prefix", bytes);
        object
    };
    let [read, write] = [&rights.read, &rights.write].map(|prefixes| prefixes.iter().map(prefix).collect::<Vec<_>>());
    json!({
        "name": name, "read": read, "write": write, "read_all": rights.read_all, "write_all": rights.write_all,
        "monitor": rights.monitor, "admin": rights.admin, "backup": rights.backup,
        "old_token_until": old_token_until.map(time),
        "limits": { "operations": limits.operations, "bytes": limits.bytes, "connections": limits.connections },
    })
}

fn numbers(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn time(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
