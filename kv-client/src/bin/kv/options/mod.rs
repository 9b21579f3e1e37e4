//! Options that several commands take, and the parsers of their values.

pub(crate) mod typed;
mod variables;

use std::time::Duration;

use kv_client::{Client, ClientBuilder, Consistency};

use crate::output::{Format, exit::Exit};

/// Options of all commands.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Common {
    /// Nodes to connect to, as host:port,host:port
    ///
    /// One node that answers is enough. With TLS, add ?tls=ca.pem&cert=user.pem&key=user.key and put all of it in
    /// quotes. With ?zone=NAME, stale and bounded reads and watches try that zone first. A token comes from KV_TOKEN or a
    /// context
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
    /// A saved cluster and its token, instead of --endpoints
    ///
    /// The default is the current context in `kv context list`
    #[arg(long, global = true, env = "KV_CONTEXT", value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// The endpoints with their token, once they are settled.
    #[arg(skip)]
    pub(crate) cluster: Option<ClientBuilder>,
    /// Output format; by default a table on a terminal, and raw in a pipe
    #[arg(short, long, global = true, env = "KV_OUTPUT", value_name = "FORMAT", value_parser = variables::FormatParser)]
    pub(crate) output: Option<Format>,
    /// Time limit for each operation, retries included
    #[arg(long, global = true, env = "KV_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "5s", value_parser = variables::duration)]
    pub(crate) timeout: Duration,
    /// Time limit for connecting to one node
    #[arg(long, global = true, env = "KV_CONNECT_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "2s", value_parser = variables::duration)]
    pub(crate) connect_timeout: Duration,
}

impl Common {
    /// The builder of a client with these options.
    pub(crate) fn builder(&self) -> ClientBuilder {
        let builder = self.cluster.clone().unwrap_or_else(Client::builder);
        builder.deadline(self.timeout).connect_timeout(self.connect_timeout)
    }

    /// Finds the cluster.
    pub(crate) async fn connect(&self) -> Result<Client, Exit> {
        let client = self.builder().connect().await?;
        if let Some(warning) = client.zone_warning() {
            eprintln!("kv: {warning}");
        }
        Ok(client)
    }
}

/// Parses the consistency of a read.
pub(crate) fn consistency(text: &str) -> Result<Consistency, String> {
    match text {
        "linearizable" => Ok(Consistency::Linearizable),
        "stale" => Ok(Consistency::Stale),
        // An age needs its unit: 500 is more likely meant as milliseconds than as seconds.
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

/// The text from which [`consistency`] makes this value.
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
    fn a_consistency_reads_as_it_is_written() {
        for text in ["linearizable", "stale", "bounded=500ms", "bounded=1m30s"] {
            assert_eq!(consistency_text(consistency(text).unwrap()), text);
        }
        assert!(["bounded=", "bounded=500", "fresh"].iter().all(|text| consistency(text).is_err()));
    }
}
