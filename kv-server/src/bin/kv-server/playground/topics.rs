//! Playground commands for topics. Like a watch, a subscription keeps running during later commands.

use std::{
    ffi::{OsStr, OsString},
    time::Duration,
};

use clap::Subcommand;
use futures_util::{
    StreamExt,
    stream::{BoxStream, SelectAll},
};
use kv_client::{
    Client, Error,
    console::topics::{Create, Subscribe, message_line, published_line, received_line, status_lines},
    topics::Publish,
};

use super::status;
use crate::output::print_line;

#[derive(Debug, PartialEq, Eq, Subcommand)]
pub(super) enum Topics {
    /// Create, list, show or delete topics
    #[command(subcommand)]
    Topic(TopicAdminCommand),
    /// Publish a message
    Publish {
        /// The topic to publish to
        topic: String,
        /// The message to publish
        #[arg(required = true, allow_negative_numbers = true)]
        value: Vec<OsString>,
        /// The partitioning key; messages with the same key go to the same partition
        #[arg(long)]
        key: Option<OsString>,
        /// Delay delivery of the message by this long
        #[arg(long, value_name = "DURATION", value_parser = kv_common::text::duration)]
        delay: Option<Duration>,
    },
    /// Print a topic's messages until `unwatch`
    Subscribe(Subscribe),
    /// Receive a consumer group's next message, and acknowledge it
    Consume {
        /// The topic to consume from
        topic: String,
        /// The name of the consumer group
        #[arg(long)]
        group: String,
    },
}

#[derive(Debug, PartialEq, Eq, Subcommand)]
pub(super) enum TopicAdminCommand {
    /// Create a topic
    Create(Create),
    /// List all topics
    List,
    /// Show a topic's depth, and the progress of its consumer groups
    Show {
        /// The topic to show
        topic: String,
    },
    /// Delete a topic and all its messages
    Delete {
        /// The topic to delete
        topic: String,
        /// Confirm the deletion
        #[arg(short, long, required = true)]
        yes: bool,
    },
}

impl Topics {
    /// Runs a playground topic command and returns its exit status. A `subscribe` command adds its stream of output
    /// lines to `news`.
    pub(super) async fn run(
        self,
        client: &Client,
        news: &mut SelectAll<BoxStream<'static, String>>,
    ) -> Result<u8, Error> {
        match self {
            Self::Topic(TopicAdminCommand::Create(create)) => {
                client.topic(&create.topic).create(create.options()).await?;
                print_line("OK created");
            }
            Self::Topic(TopicAdminCommand::List) => client.topics().await?.into_iter().for_each(print_line),
            Self::Topic(TopicAdminCommand::Show { topic }) => {
                print_line(status_lines(&client.topic(topic).describe().await?).join("\n"))
            }
            Self::Topic(TopicAdminCommand::Delete { topic, .. }) => {
                client.topic(topic).delete().await?;
                print_line("OK deleted");
            }

            Self::Publish { topic, value, key, delay } => {
                let publish = client.topic(topic).publish(value.join(OsStr::new(" ")).into_encoded_bytes());
                let publish = publish.key(key.unwrap_or_default().as_encoded_bytes());
                let published = delay.into_iter().fold(publish, Publish::delay).await?;
                print_line(format_args!("OK {}", published_line(&published)));
            }
            Self::Subscribe(Subscribe { topic, from }) => {
                let lines = client.topic(&topic).subscribe().from(from).await?.map(move |received| match received {
                    Ok(received) => format!("{topic}: {}", received_line(&received)),
                    Err(error) => format!("{topic}: {error}"),
                });
                news.push(lines.boxed());
                print_line("subscribed; `unwatch` stops it");
            }
            Self::Consume { topic, group } => {
                let Some(delivery) = client.topic(topic).consume(group).claim(Duration::ZERO).await?.pop() else {
                    print_line("(no message)");
                    return Ok(status::NOT_FOUND);
                };
                print_line(message_line(&delivery));
                delivery.ack().await?;
            }
        }
        Ok(0)
    }
}
