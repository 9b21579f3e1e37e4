//! `init`: creates a new cluster.

use std::time::{Duration, Instant};

use serde_json::json;

use super::status::POLL_INTERVAL;
use crate::{
    options::{Common, typed},
    output::{Format, Output, exit::Exit},
};

/// Arguments of `kv init`.
#[derive(Debug, clap::Args)]
pub(crate) struct Init {
    /// Wait up to this long, or for --timeout if that is longer, until all initial nodes run and the cluster serves
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = typed::duration)]
    wait: Duration,
}

/// Creates the cluster unless it exists, and waits until every shard has a leader.
pub(crate) async fn run(common: &Common, args: Init, output: &Output) -> Result<(), Exit> {
    let began = Instant::now();
    let wait = args.wait.max(common.timeout);
    let is_new = common
        .builder()
        .deadline(wait)
        .init()
        .await
        .map_err(|error| Exit::Stopped(error, "It is safe to run `kv init` again.".to_owned()))?;

    let client = common.connect().await?;
    let cluster = client.cluster_id().await?.to_string();
    let summary = match is_new {
        true => format!("created cluster {cluster}"),
        false => format!("cluster {cluster} already exists; nothing was changed"),
    };

    while client.status().await?.shards.iter().any(|shard| shard.leader.is_none()) {
        if began.elapsed() >= wait {
            let message = format!("{summary}, but some shards have no leader; see `kv status`");
            return Err(Exit::NotReady { message, waited: true });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    match output.format {
        Format::Json => output.line(json!({ "cluster": cluster, "created": is_new })),
        Format::Table | Format::Raw => output.line(format!("OK  {summary}")),
    }
}
