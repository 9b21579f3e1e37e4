//! The flags of `kv-server sockets`. Its environment variables start with `KV_SOCKETS_`, so that a node's variables
//! don't apply by accident.

use std::{env, path::PathBuf, time::Duration};

use clap::{Arg, Args, Command};
use kv_common::text::{duration, number_within};
use kv_server::sockets::Settings;

use super::flag_values;

#[derive(Debug, Args)]
pub(crate) struct Sockets {
    /// Nodes to connect to, as host:port,host:port. With TLS, append ?tls=ca.pem, and set KV_TOKEN to the token of the
    /// socket server's user.
    #[arg(long, env = "KV_ENDPOINTS", hide_env_values = true, default_value = "127.0.0.1:7101", value_name = "LIST")]
    endpoints: String,
    /// The address to listen on for WebSockets [default: 127.0.0.1:7401].
    #[arg(long, env = "KV_SOCKETS_LISTEN", value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The address on which to serve /health, /ready and /metrics, without TLS.
    #[arg(long, env = "KV_SOCKETS_HTTP", value_name = "HOST:PORT")]
    http: Option<String>,
    /// Web origins that may open WebSockets, such as `https://app.example.com`. If omitted, only non-browser clients
    /// can connect.
    #[arg(long, env = "KV_SOCKETS_ORIGINS", value_delimiter = ',', value_name = "LIST")]
    origins: Vec<String>,

    /// The TLS certificate presented to browsers, with its chain, in PEM format. Changes to the file take effect
    /// without a restart.
    #[arg(long, env = "KV_SOCKETS_TLS_CERT", requires = "tls_key", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The private key for --tls-cert.
    #[arg(long, env = "KV_SOCKETS_TLS_KEY", hide_env_values = true, requires = "tls_cert", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Allow other machines, such as a proxy in a trusted network, to connect without TLS.
    #[arg(long, env = "KV_SOCKETS_INSECURE", value_parser = flag_values::switch)]
    insecure: bool,
    /// After SIGTERM, ask clients to disconnect gradually over this period [default: 20s]. Shutdown can take up to 80 s
    /// longer while their in-flight calls finish.
    #[arg(long, env = "KV_SOCKETS_DRAIN", value_name = "TIME", value_parser = duration)]
    drain: Option<Duration>,
    /// The log level: error, warn, info, debug, or a filter.
    #[arg(long, env = "KV_LOG_LEVEL", value_name = "LEVEL", default_value = "info")]
    pub(crate) log_level: String,

    /// Maximum number of sockets, capped at the open file limit minus 1000 [default: 50000].
    #[arg(long, env = "KV_SOCKETS_SOCKETS", value_name = "COUNT", value_parser = count)]
    sockets: Option<usize>,
    /// Maximum number of WebSockets that haven't authenticated with a ticket yet. At the limit, the oldest is closed
    /// [default: 1024].
    #[arg(long, env = "KV_SOCKETS_ANONYMOUS_SOCKETS", value_name = "COUNT", value_parser = count)]
    anonymous_sockets: Option<usize>,
    /// Maximum size of a request [default: 64KiB]. Clients with an all-permissions ticket may always send 4 MiB.
    #[arg(long, env = "KV_SOCKETS_REQUEST_BYTES", value_name = "SIZE", value_parser = size)]
    request_bytes: Option<usize>,
    /// Maximum number of WebSockets for each user, as named in the authentication ticket [default: 16].
    #[arg(long, env = "KV_SOCKETS_USER_SOCKETS", value_name = "COUNT", value_parser = count)]
    user_sockets: Option<usize>,
    /// Maximum number of calls per second for each user [default: 50].
    #[arg(long, env = "KV_SOCKETS_USER_CALLS_PER_SECOND", value_name = "COUNT", value_parser = count)]
    user_calls_per_second: Option<usize>,
    /// Maximum number of bytes per second that each user may send [default: 256KiB].
    #[arg(long, env = "KV_SOCKETS_USER_BYTES_PER_SECOND", value_name = "SIZE", value_parser = size)]
    user_bytes_per_second: Option<usize>,
    /// Maximum number of single-partition topics with active subscriptions [default: 20000].
    #[arg(long, env = "KV_SOCKETS_FEEDS", value_name = "COUNT", value_parser = count)]
    feeds: Option<usize>,
    /// Maximum number of watches and multi-partition topic subscriptions, counted together [default: 2048].
    #[arg(long, env = "KV_SOCKETS_UNSHARED_STREAMS", value_name = "COUNT", value_parser = count)]
    unshared_streams: Option<usize>,
    /// The WebSocket server's memory budget for messages, in-flight calls and unsent frames [default: 1GiB].
    #[arg(long, env = "KV_SOCKETS_MEMORY", value_name = "SIZE", value_parser = size)]
    memory: Option<usize>,
}

impl Sockets {
    /// Returns the names of environment variables that have this command's prefix but match none of its settings.
    pub(crate) fn unknown_variables() -> Vec<String> {
        let command = Self::augment_args(Command::new("sockets"));
        let known: Vec<_> = command.get_arguments().filter_map(Arg::get_env).collect();

        // Kubernetes injects variables like these for a service named kv-sockets.
        let is_injected = |name: &str| {
            env::var_os("KUBERNETES_SERVICE_HOST").is_some() && (name.contains("_SERVICE_") || name.contains("_PORT"))
        };
        env::vars_os()
            .filter(|(name, _)| !known.contains(&name.as_os_str()))
            .map(|(name, _)| name.to_string_lossy().into_owned())
            .filter(|name| (name.starts_with("KV_SOCKETS_") || name.starts_with("KV_SOCKET_")) && !is_injected(name))
            .collect()
    }

    pub(crate) fn settings(self) -> Settings {
        let mut settings = Settings::new(flag_values::text(&self.endpoints));
        settings.listen = self.listen.as_deref().map_or(settings.listen, flag_values::text);
        settings.http = self.http.as_deref().map(flag_values::text);
        settings.origins = self.origins;
        settings.tls = self.tls_cert.map(flag_values::path).zip(self.tls_key.map(flag_values::path));
        settings.insecure = self.insecure;
        settings.drain = self.drain.unwrap_or(settings.drain);

        let limits = &mut settings.limits;
        for (limit, given) in [
            (&mut limits.sockets, self.sockets),
            (&mut limits.anonymous_sockets, self.anonymous_sockets),
            (&mut limits.request_bytes, self.request_bytes),
            (&mut limits.user_sockets, self.user_sockets),
            (&mut limits.user_calls_per_sec, self.user_calls_per_second),
            (&mut limits.user_bytes_per_sec, self.user_bytes_per_second),
            (&mut limits.feeds, self.feeds),
            (&mut limits.unshared_streams, self.unshared_streams),
            (&mut limits.memory_bytes, self.memory),
        ] {
            *limit = given.unwrap_or(*limit);
        }
        settings
    }
}

fn count(text: &str) -> Result<usize, String> {
    number_within(1..=1_000_000_000)(text)
}

fn size(text: &str) -> Result<usize, String> {
    let bytes: usize = flag_values::size(text).map_err(|error| error.to_string())?;
    let is_usable = (1 << 10..=1 << 40).contains(&(bytes as u64));
    if is_usable { Ok(bytes) } else { Err("it must be 1KiB to 1TiB".to_owned()) }
}
