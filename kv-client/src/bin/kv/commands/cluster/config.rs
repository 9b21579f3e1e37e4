//! `config`: shows and changes the cluster settings that can be modified at runtime.

use clap::Subcommand;
use kv_client::admin::{Layout, Setting, format::node_names};
use serde_json::{Map, json};

use super::notes::shards_have;
use crate::{
    options::Common,
    output::{Format, Output, exit::Exit, progress::report, shown, table},
};

/// The list of cluster settings shown by `kv config --help`.
pub(crate) const SETTINGS: &str = "\
Settings:
  replication            Replicas of each shard: 1, 3 or 5
  move-bytes-per-second  Rate at which a node sends to new replicas, such as
                         64MiB; 0 for no limit
  split-bytes            Size at which a shard is split, such as 4GiB; 0 for
                         never. A split can't be undone
  shards-per-node        A cluster that gains nodes splits shards until it has
                         this many for each node; 0 for never
  repair-minutes         A node that is down for this many minutes within an
                         hour is replaced: 1 to 60
  repair-paused          true: no lost node is replaced, not even by an empty
                         node at its address
  log-level              error, warn, info or debug
  slow-ms                A node leads no shard while it is both three times and
                         this many ms slower than others; 0 for never
  leader-zone            The zone whose nodes lead, if they have a replica
  leaders                spread: all nodes lead equally
                         gathered: one node leads, which costs less CPU
  catch-up-hours         How long the names of deleted keys are kept, so that
                         watches can catch up: 0 to 8760; 0 keeps none
  catch-up-bytes         Maximum size of those names in each shard, such as
                         64MiB; 0 for 16MiB or 5 % of its data, if larger";

/// The subcommands of `kv config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show each setting, and where its value comes from
    List,
    /// Change a setting for all nodes; this overrides their flags
    #[command(after_help = SETTINGS)]
    Set {
        /// The name of the setting
        name: String,
        /// The new value of the setting
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// Confirm setting replication to 1, which deletes all other replicas
        #[arg(long)]
        yes: bool,
    },
    /// Remove a setting, so that each node uses its own flag again
    Unset {
        /// The name of the setting
        name: String,
    },
}

pub(crate) async fn run(common: &Common, command: ConfigCommand, output: &Output) -> Result<(), Exit> {
    let admin = common.connect().await?.admin();
    let is_replication = |name: &str| name.trim().trim_start_matches(['-', '_']).eq_ignore_ascii_case("replication");

    let sentence = match command {
        ConfigCommand::List => return list(&admin.layout().await?, output),
        ConfigCommand::Set { name, value, yes } => {
            if is_replication(&name) && value.trim().replace('_', "").parse() == Ok(1_u64) && !yes {
                let warning = "with one replica, a lost disk loses data; add --yes to delete all other copies";
                return Err(Exit::Usage(warning.to_owned()));
            }

            admin.set(&name, &value).await.map_err(Exit::Admin)?;
            if let Some(shards) = admin.layout().await.ok().as_ref().and_then(oversized) {
                eprintln!(
                    "kv: {shards} more than split-bytes. Splits begin in a minute and can't be undone; a higher value stops them"
                );
            }

            let next = match name.trim() {
                name if is_replication(name) => "; `kv status --settled --wait 1h` follows the moves",
                "leaders" | "leader-zone" => "; `kv status --settled --wait 5m` follows the leadership transfers",
                _ => "",
            };
            format!("{} is {}{next}", name.trim(), value.trim())
        }
        ConfigCommand::Unset { name } => {
            admin.unset(&name).await.map_err(Exit::Admin)?;
            let next = if is_replication(&name) { "; a shard with more replicas keeps them" } else { "" };
            format!("{} follows each node's flag or default{next}", name.trim())
        }
    };

    report(&shown(sentence.as_bytes()), true, output)
}

fn oversized(layout: &Layout) -> Option<String> {
    let limit = layout.outlook.as_ref()?.split_bytes?;
    shards_have(layout, |shard| shard.data_bytes > Some(limit))
}

fn list(layout: &Layout, output: &Output) -> Result<(), Exit> {
    if layout.settings.is_empty() {
        return Err(Exit::Failure("no node reports its settings; see `kv status`".to_owned()));
    }
    if output.format != Format::Json {
        return output.line(table(["SETTING", "VALUE", "FROM"], layout.settings.iter().map(row).collect()));
    }
    let settings = layout.settings.iter().map(|setting| {
        let values = setting.in_force.iter();
        let nodes = values.flat_map(|(value, nodes)| nodes.iter().map(move |node| (node.to_string(), json!(value))));
        (setting.name.clone(), json!({ "value": setting.value, "nodes": nodes.collect::<Map<_, _>>() }))
    });
    output.line(json!(settings.collect::<Map<_, _>>()))
}

fn row(setting: &Setting) -> [String; 3] {
    let own = setting.in_force.iter().map(|(value, nodes)| match setting.in_force.len() {
        1 => value.clone(),
        _ => format!("{value} on {}", node_names(nodes)),
    });
    let own = own.reduce(|all, next| format!("{all}; {next}")).unwrap_or("as at each start".to_owned());
    let from = if setting.value.is_some() { "kv config" } else { "flag or default" };
    [setting.name.clone(), setting.value.clone().unwrap_or(own), from.to_owned()]
}
