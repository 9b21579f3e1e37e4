//! Options shared by several commands, and the parsers for their values.

pub(crate) mod typed;
mod variables;

use std::time::Duration;

use kv_client::{Client, ClientBuilder, Consistency};

use crate::output::{Format, exit::Exit};

/// Global options, accepted by every command.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Common {
    /// Nodes to connect to, as host:port,host:port
    ///
    /// One reachable node is enough. For TLS, append ?tls=ca.pem&cert=user.pem&key=user.key and quote the whole value.
    /// With ?zone=NAME, stale reads, bounded reads and watches try that zone first. The token is taken from KV_TOKEN or
    /// a context
    #[arg(
        long,
        global = true,
        env = "KV_ENDPOINTS",
        hide_env_values = true,
        value_parser = variables::endpoints,
        default_value = "127.0.0.1:7101",
        value_name = "LIST"
    )]
    pub(crate) endpoints: String,
    /// Use a saved cluster and its token, instead of --endpoints
    ///
    /// Defaults to the current context, as shown by `kv context list`
    #[arg(long, global = true, env = "KV_CONTEXT", value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// A client builder configured with the resolved endpoints and token. `None` until `context::resolve` has run.
    #[arg(skip)]
    pub(crate) cluster: Option<ClientBuilder>,
    /// Output format; defaults to table on a terminal, and raw otherwise
    #[arg(short, long, global = true, env = "KV_OUTPUT", value_name = "FORMAT", value_parser = variables::FormatParser)]
    pub(crate) output: Option<Format>,
    /// Timeout for each operation, including retries
    #[arg(long, global = true, env = "KV_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "5s", value_parser = variables::duration)]
    pub(crate) timeout: Duration,
    /// Timeout for connecting to each node
    #[arg(long, global = true, env = "KV_CONNECT_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "2s", value_parser = variables::duration)]
    pub(crate) connect_timeout: Duration,
}

impl Common {
    /// Returns a client builder configured with these options.
    pub(crate) fn builder(&self) -> ClientBuilder {
        let builder = self.cluster.clone().unwrap_or_else(Client::builder);
        builder.deadline(self.timeout).connect_timeout(self.connect_timeout)
    }

    /// Connects a client to the cluster, and prints any warning about the requested zone.
    pub(crate) async fn connect(&self) -> Result<Client, Exit> {
        let client = self.builder().connect().await?;
        if let Some(warning) = client.zone_warning() {
            eprintln!("kv: {warning}");
        }
        Ok(client)
    }
}

/// Parses a read consistency: `linearizable`, `stale` or `bounded=AGE`.
pub(crate) fn consistency(text: &str) -> Result<Consistency, String> {
    match text {
        "linearizable" => Ok(Consistency::Linearizable),
        "stale" => Ok(Consistency::Stale),
        // Require a unit, because a bare 500 more likely means milliseconds than seconds.
        _ => match text
            .strip_prefix("bounded=")
            .filter(|age| *age == "0" || age.contains(char::is_alphabetic))
            .map(typed::duration)
        {
            Some(Ok(age)) => Ok(Consistency::Bounded(age)),
            _ => Err("write linearizable, stale, or bounded=AGE as in bounded=500ms".to_owned()),
        },
    }
}

/// Formats a read consistency in the syntax that [`consistency`] parses.
pub(crate) fn consistency_text(consistency: Consistency) -> String {
    match consistency {
        Consistency::Linearizable => "linearizable".to_owned(),
        Consistency::Stale => "stale".to_owned(),
        Consistency::Bounded(age) => {
            format!("bounded={}", humantime::format_duration(age).to_string().replace(' ', ""))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consistency_round_trips_through_text() {
        for text in ["linearizable", "stale", "bounded=500ms", "bounded=1m30s"] {
            assert_eq!(consistency_text(consistency(text).unwrap()), text);
        }
        assert!(["bounded=", "bounded=500", "fresh"].iter().all(|text| consistency(text).is_err()));
    }
}
