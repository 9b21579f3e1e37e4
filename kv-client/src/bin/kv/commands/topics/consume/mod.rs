//! `consume`: receives messages as a member of a consumer group, and either runs a [command](commands) for each or
//! [prints them](printing).
//!
//! Invariant: a message is acknowledged only after its command succeeded, or after it was read from standard output. In
//! every other case its attempt fails, it is released, or it is redelivered after its visibility timeout.

mod commands;
mod dispatch;
mod printing;

use std::{ffi::OsString, time::Duration};

use kv_client::{Client, admin::format::count, console};
use kv_common::text;

use crate::output::{Output, exit::Exit};

/// Arguments of `kv consume`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_HELP)]
pub(crate) struct Consume {
    /// The topic to consume from
    topic: String,
    /// The consumer group, whose members share the messages; a queue that has groups accepts only those
    #[arg(long)]
    group: String,
    /// Maximum number of commands to run concurrently, from 1 to 1024
    #[arg(long, value_name = "N", default_value = "1", requires = "command", value_parser = text::number_within::<u64>(1..=1024))]
    jobs: u64,
    /// Visibility timeout: if this consumer dies, its messages are redelivered after this time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = console::ttl)]
    visibility: Duration,
    /// Delay before retrying a message whose attempt failed; defaults to the topic's backoff
    #[arg(long, value_name = "DURATION", value_parser = parse_retry_delay)]
    retry_after: Option<Duration>,
    /// Terminate a command and its child processes after this time, and count the attempt as failed
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = console::ttl)]
    command_timeout: Duration,
    /// How long running commands may continue after SIGTERM
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = text::duration)]
    drain: Duration,
    /// Without a command, the maximum number of messages to print per batch, from 1 to 128 [default: 128 if the
    /// output is a file, otherwise 1]
    #[arg(long, value_name = "N", conflicts_with = "command", value_parser = text::number_within::<u64>(1..=128))]
    batch: Option<u64>,
    /// Exit after this many deliveries
    #[arg(long, value_name = "N", value_parser = text::number::<u64>)]
    limit: Option<u64>,
    /// Exit once no message has arrived for this long; 0 consumes only the messages already available
    #[arg(long, value_name = "DURATION", value_parser = text::duration)]
    wait: Option<Duration>,
    /// The command to run for each message, and its arguments, after --
    #[arg(last = true)]
    command: Vec<OsString>,
}

const EXIT_HELP: &str = "\
The command gets the message on standard input, and KV_MESSAGE_KEY, KV_MESSAGE_PARTITION, KV_MESSAGE_OFFSET and \
KV_MESSAGE_ATTEMPTS. Its success acknowledges the message. Without a command, kv writes each message and \
acknowledges it.

On Ctrl-C, or after SIGTERM and --drain, the commands get SIGTERM, and SIGKILL 2 s later. kv gives their messages back, \
and exits with 0. With --limit or --wait, kv exits with 1 if an attempt has failed.";

/// Parses `--retry-after`, so that an out-of-range delay is rejected before any command runs.
fn parse_retry_delay(typed: &str) -> Result<Duration, String> {
    let pause = text::duration(typed)?;
    if pause < Duration::from_millis(1) {
        Ok(pause)
    } else {
        console::ttl(typed).map_err(|_| "a delay can be at most 100 years".to_owned())
    }
}

/// Runs `kv consume` until a signal arrives, the cluster rejects a request, a limit is reached or standard output is
/// closed. Without `--wait`, keeps retrying through outages of any length.
pub(crate) async fn run(client: Client, args: Consume, output: &Output) -> Result<(), Exit> {
    let topic = client.topic(&args.topic);
    let failed = if args.command.is_empty() {
        printing::run(&topic, &args, output).await?
    } else {
        commands::run(&topic, args).await?
    };
    match failed {
        0 => Ok(()),
        _ => Err(Exit::Failure(format!(
            "{} failed; `kv topic show` counts pending and dead messages",
            count(failed, "attempt")
        ))),
    }
}
