//! `topic dead`, `topic retry` and `topic discard`: manage dead letters, the messages that exhausted their delivery
//! attempts.

use kv_client::{
    Client,
    topics::{Group, Topic},
};
use serde_json::json;

use super::{add_message, confirm, report};
use crate::output::{Format, Output, exit::Exit};

/// Arguments that select one or all of a topic's consumer groups.
#[derive(Debug, clap::Args)]
pub(crate) struct Groups {
    /// The name of the topic
    topic: String,
    /// Limit the command to this consumer group
    #[arg(long)]
    group: Option<String>,
}

/// Arguments that select the dead-letter messages to retry or discard.
#[derive(Debug, clap::Args)]
pub(crate) struct DeadLetterSelection {
    #[command(flatten)]
    groups: Groups,
    /// Limit the command to these messages, such as 0-17,0-23
    #[arg(long, value_name = "PARTITION-OFFSET", value_delimiter = ',', value_parser = parse_message_id)]
    message: Vec<(u32, u64)>,
}

/// What to do with dead-letter messages.
#[derive(Clone, Copy)]
pub(super) enum DeadLetterAction {
    Retry,
    Discard { is_confirmed: bool },
}

fn parse_message_id(typed: &str) -> Result<(u32, u64), String> {
    let parse = |(partition, offset): (&str, &str)| partition.parse().ok().zip(offset.parse().ok());
    typed
        .trim()
        .split_once('-')
        .and_then(parse)
        .ok_or_else(|| "write the partition and the offset, as in 0-17".to_owned())
}

impl Groups {
    async fn find(self, client: &Client) -> Result<(Topic, Vec<String>), Exit> {
        let topic = client.topic(self.topic);
        let all = topic.describe().await?.options.groups;
        Ok((topic, self.group.map_or(all, |one| vec![one])))
    }
}

pub(super) async fn list(client: &Client, groups: Groups, output: &Output) -> Result<(), Exit> {
    let (topic, names) = groups.find(client).await?;
    for name in names {
        let mut dead = topic.group(&name).dead().await?;
        while let Some(message) = dead.next().await.transpose()? {
            let mut text = if output.format == Format::Table { format!("group {name}  ").into() } else { Vec::new() };
            add_message(&mut text, &message, || json!({ "group": name, "reason": message.reason }), output);
            output.write_chunk(text).await?;
        }
    }
    Ok(())
}

pub(super) async fn change(
    client: &Client,
    chosen: DeadLetterSelection,
    action: DeadLetterAction,
    output: &Output,
) -> Result<(), Exit> {
    let (topic, names) = chosen.groups.find(client).await?;
    let groups: Vec<_> = names.iter().map(|name| topic.group(name)).collect();
    if let DeadLetterAction::Discard { is_confirmed } = action {
        let which = if chosen.message.is_empty() { "the" } else { "these" };
        confirm(is_confirmed || names.is_empty(), &format!("Discard {which} dead messages of {}?", names.join(", ")))?;
    }

    let mut changed = 0;
    if chosen.message.is_empty() {
        for group in &groups {
            changed += action.apply_to_all(group).await?;
        }
    }
    let mut missed = Vec::new();
    for &(partition, offset) in &chosen.message {
        let before = changed;
        for group in &groups {
            changed += u64::from(action.apply_to_one(group, partition, offset).await?);
        }
        missed.extend((changed == before).then(|| format!("{partition}-{offset}")));
    }

    let (done, or_else) = match action {
        DeadLetterAction::Retry => {
            ("retried", " A retry also fails while the group has 1,024 pending messages in that partition.")
        }
        DeadLetterAction::Discard { .. } => ("discarded", ""),
    };
    report(changed, "message", done, output)?;
    if missed.is_empty() {
        return Ok(());
    }
    let advice = format!("`kv topic dead {}` lists the dead messages.{or_else}", topic.name());
    Err(Exit::Status(3, Some(format!("no message {} is dead\n    {advice}", missed.join(" or ")))))
}

impl DeadLetterAction {
    async fn apply_to_all(self, group: &Group) -> kv_client::Result<u64> {
        match self {
            Self::Retry => group.retry_dead().await,
            Self::Discard { .. } => group.discard_dead().await,
        }
    }

    async fn apply_to_one(self, group: &Group, partition: u32, offset: u64) -> kv_client::Result<bool> {
        match self {
            Self::Retry => group.retry_message(partition, offset).await,
            Self::Discard { .. } => group.discard_message(partition, offset).await,
        }
    }
}
