//! `topic`: creates, shows, changes and deletes topics, and tends their groups.

use std::io::{self, IsTerminal};

use futures_util::TryStreamExt;
use kv_client::{
    Client, ErrorKind, Outcome,
    admin::format::count,
    console::{
        millis,
        topics::{Create, Limits, status_lines, when_full_name},
    },
    topics::{GroupStatus, PartitionStatus, Topic, TopicStatus},
};
use serde_json::{Value, json};

use super::{add_message, time_ms};
use crate::{
    input,
    output::{Format, Output, exit::Exit, shown},
};

/// The subcommands of `topic`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TopicCommand {
    /// Create a topic
    #[command(name = "create")]
    New {
        #[command(flatten)]
        topic: Create,
        /// Succeed if it exists; it keeps its options then
        #[arg(long)]
        if_absent: bool,
    },
    /// List the names of all topics
    List {
        /// Only names that begin with this
        prefix: Option<String>,
    },
    /// Show a topic's limits, its depth, and the progress of its groups
    Show {
        /// The topic
        topic: String,
    },
    /// Change limits; the others stay
    Change {
        /// The topic
        topic: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Delete a topic with its messages and groups
    Delete {
        /// The topic
        topic: String,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// List the messages that have used up their attempts
    Dead(Groups),
    /// Give dead messages new attempts
    Retry(Groups),
    /// Settle dead messages unprocessed
    Discard {
        #[command(flatten)]
        groups: Groups,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Remove a group, after its consumers have ended; a queue deletes the messages that only it has kept
    RemoveGroup {
        /// The topic
        topic: String,
        /// The group
        #[arg(long)]
        group: String,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
}

/// One group of a topic, or all.
#[derive(Debug, clap::Args)]
pub(crate) struct Groups {
    /// The topic
    topic: String,
    /// Only this group
    #[arg(long)]
    group: Option<String>,
}

impl Groups {
    async fn find(self, client: &Client) -> Result<(Topic, Vec<String>), Exit> {
        let topic = client.topic(self.topic);
        let all = topic.describe().await?.options.groups;
        Ok((topic, self.group.map_or(all, |one| vec![one])))
    }
}

/// Runs a subcommand.
pub(crate) async fn run(client: Client, command: TopicCommand, output: &Output) -> Result<(), Exit> {
    // The usual advice on these errors is about keys.
    dispatch(&client, command, output).await.map_err(|exit| match exit {
        Exit::Error(error) if error.outcome() == Outcome::Unknown => Exit::stopped(error, "Run the command again."),
        Exit::Error(error) if error.kind() == ErrorKind::Conflict => {
            Exit::stopped(error, "`kv topic change` sets its limits, and --if-absent accepts it as it is.")
        }
        other => other,
    })
}

async fn dispatch(client: &Client, command: TopicCommand, output: &Output) -> Result<(), Exit> {
    match command {
        TopicCommand::New { topic, if_absent } => match client.topic(&topic.topic).create(topic.options()).await {
            Ok(()) => report(1, "topic", "created", output),
            Err(error) if if_absent && error.kind() == ErrorKind::Conflict => report(0, "topic", "created", output),
            Err(error) => Err(error.into()),
        },
        TopicCommand::List { prefix } => match client.topics_with_prefix(&prefix.unwrap_or_default()).await? {
            names if output.format == Format::Json => output.line(json!({ "topics": names })),
            names => names.iter().try_for_each(|name| output.line(name)),
        },
        TopicCommand::Show { topic } => match client.topic(topic).describe().await? {
            status if output.format == Format::Json => output.line(as_json(&status)),
            status => output.line(status_lines(&status).join("\n")),
        },
        TopicCommand::Change { limits, .. } if limits == Limits::default() => {
            Err(Exit::Usage("name a limit to change, as in --max-age 7d".to_owned()))
        }
        TopicCommand::Change { topic, limits } => {
            let topic = client.topic(topic);
            topic.configure(&limits.over(topic.describe().await?.options)).await?;
            report(1, "topic", "changed", output)
        }
        TopicCommand::Delete { topic, yes } => {
            confirm(yes, &format!("Delete the topic {topic} with all its messages?"))?;
            client.topic(topic).delete().await?;
            report(1, "topic", "deleted", output)
        }
        TopicCommand::Dead(groups) => list_dead(client, groups, output).await,
        TopicCommand::Retry(groups) => {
            let ((topic, names), mut retried) = (groups.find(client).await?, 0);
            for name in names {
                retried += topic.group(name).retry_dead().await?;
            }
            report(retried, "message", "retried", output)
        }
        TopicCommand::Discard { groups, yes } => {
            let ((topic, names), mut discarded) = (groups.find(client).await?, 0);
            confirm(yes || names.is_empty(), &format!("Discard the dead messages of {}?", names.join(", ")))?;
            for name in names {
                discarded += topic.group(name).discard_dead().await?;
            }
            report(discarded, "message", "discarded", output)
        }
        TopicCommand::RemoveGroup { topic, group, yes } => {
            confirm(yes, &format!("Remove the group {group} with its progress?"))?;
            if !client.topic(&topic).group(&group).remove().await? {
                return Err(Exit::Status(3, Some(format!("the topic {topic} has no group {group}"))));
            }
            report(1, "group", "removed", output)
        }
    }
}

async fn list_dead(client: &Client, groups: Groups, output: &Output) -> Result<(), Exit> {
    let (topic, names) = groups.find(client).await?;
    for name in names {
        let mut dead = topic.group(&name).dead().await?;
        while let Some(message) = dead.try_next().await? {
            let mut text = if output.format == Format::Table { format!("group {name}  ").into() } else { Vec::new() };
            add_message(&mut text, &message, || json!({ "group": name }), output);
            output.part(text).await?;
        }
    }
    Ok(())
}

fn confirm(yes: bool, question: &str) -> Result<(), Exit> {
    if !yes && !io::stdin().is_terminal() {
        return Err(Exit::Usage("nothing was changed: there is no terminal to ask on. Confirm with --yes".to_owned()));
    }
    if yes || input::agrees(&shown(question.as_bytes())) {
        Ok(())
    } else {
        Err(Exit::Failure("nothing was changed".to_owned()))
    }
}

/// Writes the number of things that a command has changed.
pub(super) fn report(number: u64, thing: &str, done: &str, output: &Output) -> Result<(), Exit> {
    match output.format {
        Format::Json => output.line(json!({ done: number })),
        Format::Raw => output.line(number),
        Format::Table => output.line(format!("OK  {} {done}", count(number, thing))),
    }
}

fn as_json(status: &TopicStatus) -> Value {
    let group = |group: &GroupStatus| json!({ "name": group.name, "waiting": group.waiting, "pending": group.pending, "dead": group.dead });
    let partition = |partition: &PartitionStatus| {
        json!({
            "first": partition.first,
            "next": partition.next,
            "messages": partition.messages,
            "bytes": partition.bytes,
            "dropped": partition.dropped,
            "oldest_time_ms": time_ms(partition.oldest),
        })
    };
    json!({
        "name": status.name,
        "queue": status.options.is_queue,
        "max_messages": status.options.max_messages,
        "max_bytes": status.options.max_bytes,
        "max_age_ms": status.options.max_age.map(millis),
        "max_attempts": status.options.max_attempts,
        "when_full": when_full_name(status.options.when_full),
        "messages": status.messages(),
        "partitions": status.partitions.iter().map(partition).collect::<Value>(),
        "groups": status.groups().iter().map(group).collect::<Value>(),
    })
}
