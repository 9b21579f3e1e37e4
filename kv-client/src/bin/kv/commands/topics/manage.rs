//! `topic`: creates, shows, changes and deletes topics, and manages their consumer groups.

use kv_client::{
    Client, ErrorKind, Outcome,
    admin::format::count,
    console::topics::{Create, Limits, changeable_options, status_lines},
    topic_text::TopicJson,
    topics::{Start, Topic, TopicOptions},
};
use serde_json::json;

use super::{
    confirm,
    dead::{self, DeadLetterAction, DeadLetterSelection, Groups},
    delayed, report,
};
use crate::output::{Format, Output, exit::Exit};

/// The subcommands of `topic`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TopicCommand {
    /// Create a topic
    #[command(name = "create")]
    New {
        #[command(flatten)]
        topic: Create,
        /// Succeed if the topic already exists; it keeps its options, but missing groups are added
        #[arg(long)]
        if_absent: bool,
    },
    /// List the names of all topics
    List {
        /// List only topics whose names start with this prefix
        prefix: Option<String>,
    },
    /// Show a topic's limits, its depth, and the progress of its consumer groups
    Show {
        /// The topic to show
        topic: String,
    },
    /// Change a topic's limits, retry backoff or deduplication window; options not given stay unchanged
    Change {
        /// The topic to change
        topic: String,
        #[command(flatten)]
        limits: Limits,
        /// Apply --max-age only to new messages; without this flag, the age of a topic that has messages can't change
        #[arg(long, requires = "max_age")]
        only_new_messages: bool,
    },
    /// Delete a topic, including its messages and consumer groups
    Delete {
        /// The topic to delete
        topic: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete all messages, including delayed, pending and dead ones; the topic's options and groups are kept
    Purge {
        /// The topic to purge
        topic: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// List the delayed messages that are not due yet
    Delayed {
        /// The topic whose delayed messages to list
        topic: String,
    },
    /// List the dead-letter queue: the messages that exhausted their delivery attempts, with the failure reasons
    Dead(Groups),
    /// Redeliver dead-letter messages, with a fresh set of attempts
    Retry(DeadLetterSelection),
    /// Discard dead-letter messages without processing them
    Discard {
        #[command(flatten)]
        chosen: DeadLetterSelection,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Add a consumer group; from then on, a queue retains its messages for that group
    AddGroup {
        /// The topic to add the group to
        topic: String,
        /// The name of the new consumer group
        #[arg(long)]
        group: String,
    },
    /// Replay messages to a consumer group from an earlier position
    Rewind {
        /// The name of the topic
        topic: String,
        /// The consumer group to rewind
        #[arg(long)]
        group: String,
        /// Where to rewind to: start, last:N, offset:N, time:2027-01-31T08:00Z, ago:15m, or a subscriber's
        /// position
        #[arg(long, value_name = "POSITION")]
        to: Start,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Skip a consumer group's backlog, including scheduled retries; dead letters and running jobs are not affected
    Skip {
        /// The name of the topic
        topic: String,
        /// The consumer group whose backlog to skip
        #[arg(long)]
        group: String,
        /// Where to skip to: now, last:N, offset:N, time:2027-01-31T08:00Z, ago:15m, or a subscriber's position
        #[arg(long, value_name = "POSITION", default_value = "now")]
        to: Start,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Remove a consumer group (stop its consumers first); a queue deletes the messages it retained only for that group
    RemoveGroup {
        /// The topic to remove the group from
        topic: String,
        /// The consumer group to remove
        #[arg(long)]
        group: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// Runs a `kv topic` subcommand.
pub(crate) async fn run(client: Client, command: TopicCommand, output: &Output) -> Result<(), Exit> {
    // The default advice for these errors is about keys, so replace it.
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
        TopicCommand::New { topic, if_absent } => create(client, &topic, if_absent, output).await,
        TopicCommand::List { prefix } => match client.topics_with_prefix(&prefix.unwrap_or_default()).await? {
            names if output.format == Format::Json => output.line(json!({ "topics": names })),
            names => names.iter().try_for_each(|name| output.line(name)),
        },
        TopicCommand::Show { topic } => match client.topic(topic).describe().await? {
            status if output.format == Format::Json => output.line(json!(TopicJson::of(&status))),
            status => output.line(status_lines(&status).join("\n")),
        },
        TopicCommand::Change { topic, limits, only_new_messages } => {
            change(client.topic(topic), &limits, only_new_messages, output).await
        }
        TopicCommand::Delete { topic, yes } => {
            confirm(yes, &format!("Delete the topic {topic} with all its messages?"))?;
            client.topic(topic).delete().await?;
            report(1, "topic", "deleted", output)
        }
        TopicCommand::Purge { topic, yes } => {
            confirm(yes, &format!("Delete all messages of {topic}, including those that no group has received?"))?;
            report(client.topic(topic).purge().await?, "message", "purged", output)
        }

        TopicCommand::Delayed { topic } => delayed::list(client.topic(topic), output).await,
        TopicCommand::Dead(groups) => dead::list(client, groups, output).await,
        TopicCommand::Retry(chosen) => dead::change(client, chosen, DeadLetterAction::Retry, output).await,
        TopicCommand::Discard { chosen, yes } => {
            dead::change(client, chosen, DeadLetterAction::Discard { is_confirmed: yes }, output).await
        }

        TopicCommand::AddGroup { topic, group } => {
            report(client.topic(topic).group(group).add().await?.into(), "group", "added", output)
        }
        TopicCommand::Rewind { topic, group, to, yes } => rewind(client.topic(topic), &group, to, yes, output).await,
        TopicCommand::Skip { topic, group, to, yes } => {
            confirm(yes, &format!("Let the group {group} skip messages that it has not processed?"))?;
            report(client.topic(topic).group(group).skip(to).await?, "message", "skipped", output)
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

async fn rewind(topic: Topic, group: &str, to: Start, yes: bool, output: &Output) -> Result<(), Exit> {
    let advice =
        format!("a rewind only goes back. To skip a backlog, run `kv topic skip {} --group {group}`", topic.name());
    if to == Start::Now {
        return Err(Exit::Usage(format!("nothing was changed: {advice}")));
    }
    confirm(yes, &format!("Redeliver messages that the group {group} has already received?"))?;

    let again = topic.group(group).rewind(to).await?;
    if again == 0 {
        eprintln!("kv: the group has not received any stored message from that position on, and {advice}.");
    }
    report(again, "message", "rewound", output)
}

async fn create(client: &Client, wanted: &Create, if_absent: bool, output: &Output) -> Result<(), Exit> {
    let topic = client.topic(&wanted.topic);
    if !if_absent {
        topic.create(wanted.options()).await?;
    }
    if !if_absent || topic.create_if_absent(wanted.options()).await? {
        return report(1, "topic", "created", output);
    }

    // The topic exists, which is all the user asked for, so a failure to describe it does not fail the command.
    let differences = topic.describe().await.map_or_default(|status| differences(wanted, &status.options));
    if !differences.is_empty() {
        eprintln!(
            "kv: the topic {} exists with other options, and keeps them: {}",
            topic.name(),
            differences.join(", ")
        );
        eprintln!("    `kv topic change` sets limits and times.");
    }
    report(0, "topic", "created", output)
}

/// Describes the options in which an existing topic differs from a `kv topic create` request. Limits that the request
/// does not specify are not compared.
fn differences(wanted: &Create, present: &TopicOptions) -> Vec<String> {
    let asked = changeable_options(&wanted.limits.over(present.clone()));
    let changeable = changeable_options(present).into_iter().zip(asked).filter(|(has, asked)| has != asked);
    let mut differences: Vec<_> = changeable.map(|(has, _)| has).collect();

    if wanted.partitions != present.partitions {
        differences.push(count(present.partitions.into(), "partition"));
    }
    if wanted.queue != present.is_queue {
        differences.push(if present.is_queue { "a queue" } else { "no queue" }.to_owned());
    }
    if wanted.ordered != present.is_ordered {
        differences.push(if present.is_ordered { "ordered" } else { "not ordered" }.to_owned());
    }
    differences
}

async fn change(topic: Topic, limits: &Limits, only_new_messages: bool, output: &Output) -> Result<(), Exit> {
    if *limits == Limits::default() {
        return Err(Exit::Usage("name a limit to change, as in --max-age 7d".to_owned()));
    }
    let options = limits.over(topic.describe().await?.options);
    if only_new_messages {
        topic.configure_for_new_messages(&options).await?;
    } else {
        topic.configure(&options).await?;
    }
    report(1, "topic", "changed", output)
}
