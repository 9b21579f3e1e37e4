//! The host names under which the HTTP port serves data, and the web origins that may access it. The rules are in
//! `http/browsers.rs`.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::Config;

/// The HTTP port's enabled features, allowed host names and allowed origins. The names and origins are normalized for
/// comparison with the headers that browsers send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sites {
    /// Whether the HTTP port serves the key-value API, as enabled by `--http-data`. Similarly, `has_page` reflects
    /// `--ui`, and `has_editor` reflects `--ui-write`.
    pub(crate) has_keys: bool,
    pub(crate) has_page: bool,
    pub(crate) has_editor: bool,
    hosts: Vec<String>,
    origins: Vec<String>,
}

impl Sites {
    /// Builds the allowed hosts and origins from a validated configuration.
    pub(crate) fn of(config: &Config) -> Self {
        let own = [config.http_listen.as_deref(), config.own_address(), config.client_address.as_deref()];
        let own = own.into_iter().flatten().chain([config.client_listen.as_str(), "localhost"]);
        let hosts = own.chain(config.http_hosts.iter().map(String::as_str)).filter_map(authority);
        Self {
            has_keys: config.http_data,
            has_page: config.ui,
            has_editor: config.ui_write,
            hosts: hosts.map(|(host, _)| host).collect(),
            origins: config.http_origins.iter().filter_map(|text| origin(text)).collect(),
        }
    }

    /// Validates the settings for the HTTP API and the web UI. The error message says what to change.
    pub(super) fn check(config: &Config) -> Result<(), String> {
        if (config.http_data || config.ui) && config.http_listen.is_none() {
            let flag = if config.http_data { "--http-data" } else { "--ui" };
            return Err(format!("{flag} needs the HTTP port; pass --http HOST:PORT, such as 127.0.0.1:7301"));
        }
        if config.ui_write && !(config.ui && config.http_data) {
            return Err("--ui-write needs the web UI and the HTTP data API; pass --ui and --http-data too".to_owned());
        }
        if let Some(text) = config.http_hosts.iter().find(|text| !matches!(authority(text), Some((_, None)))) {
            return Err(format!(
                "`{}` in `http_hosts` is not a name such as kv.example.com; it must have no scheme, port or `*`",
                text.escape_debug()
            ));
        }
        if let Some(text) = config.http_origins.iter().find(|text| origin(text).is_none()) {
            return Err(format!(
                "`{}` in `http_origins` is not an origin such as https://app.example.com or http://localhost:3000; \
                 it must have no path or `*`",
                text.escape_debug()
            ));
        }
        Ok(())
    }

    /// Checks whether the value of a `Host` header refers to this node. The port is ignored, since proxies change it.
    pub(crate) fn has_host(&self, text: &str) -> bool {
        let is_address = |host: &str| host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
        authority(text).is_some_and(|(host, _)| is_address(&host) || self.hosts.contains(&host))
    }

    /// Checks whether the value of an `Origin` header is one of the allowed origins.
    pub(crate) fn has_origin(&self, text: &str) -> bool {
        origin(text).is_some_and(|origin| self.origins.contains(&origin))
    }

    /// Checks whether two strings are valid origins and equal after normalization.
    pub(crate) fn are_same_origin(one: &str, other: &str) -> bool {
        origin(one).is_some_and(|one| Some(one) == origin(other))
    }
}

/// Parses `HOST` or `HOST:PORT`, and converts the host to lower case.
fn authority(text: &str) -> Option<(String, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (text, None),
    };
    if let Some(address) = host.strip_prefix('[') {
        return Some((format!("[{}]", address.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?), port));
    }
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    is_name.then(|| (host.to_ascii_lowercase(), port))
}

/// Parses `SCHEME://HOST[:PORT]` and returns the normalized origin, with an explicit port. A trailing slash is allowed,
/// since browser address bars add one.
///
/// Custom schemes are accepted because apps and browser extensions use them, for example `capacitor://localhost`.
pub(crate) fn origin(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let scheme = scheme.to_ascii_lowercase();
    let usual_port = match scheme.as_str() {
        "http" => 80,
        "https" => 443,
        // No web page has an origin with one of these schemes.
        "ws" | "wss" | "ftp" | "file" => return None,
        _ if is_scheme(&scheme) => 0,
        _ => return None,
    };
    let (host, port) = authority(rest.trim_suffix('/'))?;
    Some(format!("{scheme}://{host}:{}", port.unwrap_or(usual_port)))
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use kv_core::types::NodeId;

    use super::*;

    fn config(host: &str, origin: &str) -> Config {
        Config {
            http_listen: Some("own:7301".to_owned()),
            http_data: true,
            http_hosts: vec![host.to_owned()],
            http_origins: vec![origin.to_owned()],
            ..Config::new(NodeId(1), [(NodeId(1), "peer:7201".to_owned())].into(), "data")
        }
    }

    #[test]
    fn only_whole_names_and_origins_match() {
        let sites = Sites::of(&config("KV.example.com", "HTTPS://App.example.com:443/"));
        for host in
            ["kv.example.com", "kv.EXAMPLE.com:80", "own", "peer:1", "localhost:7", "10.0.0.1:7", "[::1]", "[::1]:7"]
        {
            assert!(sites.has_host(host), "{host}");
        }
        for host in
            ["", "example.com", "a.kv.example.com", "localhost.a", "10.0.0.1.a", "[a]", "[::1]a", "own:a", "a@own"]
        {
            assert!(!sites.has_host(host), "{host}");
        }
        assert!(sites.has_origin("https://app.example.com"));
        for origin in ["null", "", "http://app.example.com", "https://app.example.com:1", "https://app.example.com.a"] {
            assert!(!sites.has_origin(origin), "{origin}");
        }
        assert!(!Sites::are_same_origin("null", "null"));
    }

    #[test]
    fn mistakes_in_the_settings_are_named() {
        let message = |config: Config| config.check().unwrap_err().message;
        assert_eq!(config("a", "http://a").check(), Ok(()));
        assert!(message(Config { http_listen: None, ..config("a", "http://a") }).contains("--http HOST:PORT"));
        for host in ["*", "*.a", "http://a", "a:80"] {
            assert!(message(config(host, "http://a")).contains("in `http_hosts`"), "{host}");
        }
        for origin in ["*", "null", "a", "http://a/page", "ftp://a", "https://*.a"] {
            assert!(message(config("a", origin)).contains("in `http_origins`"), "{origin}");
        }
    }
}
