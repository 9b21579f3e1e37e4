//! The builder for a [`Client`], which configures addresses, deadlines and defaults.

use std::time::Duration;

use futures_util::future::join_all;
use kv_common::text::pasted::check_path;
use kv_core::{types::ClusterId, users::is_name};
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout_at};

use super::{
    backend::{Backend, ConnectedCluster, Settings},
    client::Client,
    near_cache,
};
use crate::{
    model::{
        error::{Error, ErrorKind, Result},
        types::{Consistency, DEADLINE_DEFAULT, Durability, Secret, TIMEOUT_MAX},
    },
    net::{
        dial::{dialer::Dialer, tls::Tls},
        topology::init::init,
        transport::resolve,
    },
};

/// Maximum number of addresses that a client can be configured with. A longer list is rejected with `Invalid`.
pub const ENDPOINTS_MAX: usize = 100;

/// Maximum time to wait for the first DNS lookup of a host name, unless the application set its own deadline. This is
/// longer than the default deadline, because glibc waits 5 s for each unresponsive name server.
const RESOLVER_WAIT_MAX: Duration = Duration::from_secs(12);

/// The error message for an invalid address that may contain an access token. The message doesn't quote the address, to
/// avoid leaking the token.
const REDACTED_ADDRESS_MESSAGE: &str =
    "this is not an address; write kv://host:port or kv://user:token@host:port,host:port";

/// A builder for configuring and creating a [`Client`].
///
/// ```no_run
/// # async fn example() -> kv_client::Result<()> {
/// use std::time::Duration;
///
/// let client = kv_client::Client::builder()
///     .endpoints(["10.0.0.1:7101", "10.0.0.2:7101"])
///     .deadline(Duration::from_secs(2))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    settings: Settings,
    connect_deadline: Option<Duration>,
}

impl Client {
    /// Connects to a cluster with default settings. Use [`ClientBuilder`] to change the settings.
    ///
    /// ```no_run
    /// # async fn example() -> kv_client::Result<()> {
    /// let client = kv_client::Client::connect("kv://127.0.0.1:7101,127.0.0.1:7102").await?;
    /// client.put("hello", "world").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Same as [`ClientBuilder::url`] and [`ClientBuilder::connect`].
    pub async fn connect(url: impl AsRef<str>) -> Result<Self> {
        Self::builder().url(url.as_ref())?.connect().await
    }

    /// Returns a builder for a client with custom settings.
    pub fn builder() -> ClientBuilder {
        ClientBuilder { settings: Settings::default(), connect_deadline: None }
    }
}

impl ClientBuilder {
    /// Adds seed nodes to connect to, each given as `host:port`. One reachable node is enough, because the client
    /// discovers the other nodes from it.
    pub fn endpoints<S: Into<String>>(mut self, endpoints: impl IntoIterator<Item = S>) -> Self {
        self.settings.dial.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// Adds seed nodes from a URL of the form `kv://host:port,host:port`. The `kv://` scheme is optional.
    ///
    /// Appending `?tls=ca.pem` enables [`Tls`], and `&cert=app.pem&key=app.key` adds a client certificate. In these
    /// file names, escape `&` as `%26` and `%` as `%25`. `kv://user:token@host:port` sets a [token](Self::token),
    /// `?cluster=ID` sets the [cluster](Self::cluster), and `?zone=NAME` sets the [zone](Self::zone).
    ///
    /// # Errors
    /// Fails with `Invalid` if the URL is malformed.
    pub fn url(mut self, url: &str) -> Result<Self> {
        let dial = &mut self.settings.dial;
        let (mut list, query) = url.split_once('?').map_or((url, None), |(list, query)| (list, Some(query)));
        if let Some((credential, rest)) = list.rsplit_once('@') {
            let credential = percent_decode_str(credential.trim_prefix("kv://")).decode_utf8_lossy();
            let fits = |(user, token): &(&str, &str)| is_name(user) && !token.trim().is_empty() && !token.contains(':');
            let (user, token) =
                credential.split_once(':').filter(fits).ok_or_else(|| invalid(REDACTED_ADDRESS_MESSAGE.to_owned()))?;
            dial.user = Some(user.to_owned());
            dial.token = Some(Secret(token.to_owned()));
            list = rest;
        }
        let Query { tls, cluster, zone } = query.map(parse_query).transpose()?.unwrap_or_default();
        dial.tls = tls.or(dial.tls.take());
        dial.cluster = cluster.or(dial.cluster);
        dial.zone = zone.or(dial.zone.take());
        Ok(self.endpoints(parse(list)?))
    }

    /// Sets the expected cluster id, as shown by `kv status` and [`Client::cluster_id`]. Nodes of other clusters are
    /// then ignored.
    ///
    /// If no id is set, the client refuses to connect when nodes from several clusters respond. But if only one cluster
    /// responds in time, the client connects to it, even if it is not the intended cluster.
    pub fn cluster(mut self, cluster: ClusterId) -> Self {
        self.settings.dial.cluster = Some(cluster);
        self
    }

    /// Sets the client's zone, using the name that nodes are given with `--zone`. An empty string means no zone. Stale
    /// reads, bounded reads and watches prefer nodes in this zone. If the zone has no nodes, the client logs a warning
    /// and uses all nodes.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.settings.dial.zone = Some(zone.into());
        self
    }

    /// Sets the user's access token. An empty string means no token. The token takes precedence over a client
    /// certificate, and is only sent over TLS or to a loopback address. By default, a client with [`Tls`] reads the
    /// token from the `KV_TOKEN` environment variable.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.settings.dial.user = None;
        self.settings.dial.token = Some(Secret(token.into()));
        self
    }

    /// Enables TLS for all connections. The client never falls back to an unencrypted connection.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.settings.dial.tls = Some(tls);
        self
    }

    /// Sets the default deadline for calls, which includes all retries. Defaults to 5 s.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.settings.deadline = deadline;
        self
    }

    /// Sets the timeout for connecting to a single node. Defaults to 2 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.dial.connect_timeout = timeout;
        self
    }

    /// Sets how long [`ClientBuilder::connect`] may take to discover the cluster. Defaults to the value of
    /// [`ClientBuilder::deadline`]. Unresponsive nodes are retried until this deadline, so increase it if the cluster
    /// may still be starting.
    ///
    /// ```no_run
    /// # async fn example() -> kv_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let client = kv_client::Client::builder().url("kv://kv-0:7101,kv-1:7101")?;
    /// let client = client.connect_deadline(Duration::from_mins(1)).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect_deadline(mut self, deadline: Duration) -> Self {
        self.connect_deadline = Some(deadline);
        self
    }

    /// Sets the default consistency for reads. Defaults to linearizable.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.settings.consistency = consistency;
        self
    }

    /// Sets the default durability for plain puts and deletes. If this is not set, the cluster's default applies.
    /// Conditional writes and writes that return a result always use `Durability::Sync`.
    pub fn durability(mut self, durability: Durability) -> Self {
        self.settings.durability = Some(durability);
        self
    }

    /// Adds a client-side cache of up to `bytes_max` bytes, which serves bounded-staleness gets of keys under `prefix`.
    /// All clones of a client share the cache.
    ///
    /// Each call adds a cache with its own size limit. A key that matches several prefixes uses the cache with the
    /// longest prefix. Calling this again with the same prefix changes the size of that cache.
    ///
    /// The guarantee of [`Consistency::Bounded`] is unchanged. The cache polls the cluster for changes to the keys, and
    /// only serves an entry while it can confirm that the entry is within the get's staleness bound. Otherwise the get
    /// is sent to the cluster. Absent keys are cached too.
    ///
    /// * The cache is only used by [`Client::get`] and [`Client::get_many`], and only with a bound of at least 100 ms.
    /// * An entry's size is that of its key and value plus 192 bytes. The least recently read entry is evicted first.
    /// * The cache polls each shard that is being read. The polling interval is a third of the bound, or one second if
    ///   that is shorter. Each poll takes one or two requests.
    /// * The user needs permission to read the whole prefix. A user who loses that permission may still get cache hits
    ///   for the duration of the bound, up to a maximum of 10 s.
    /// * Bounds close to 100 ms cause frequent misses, because a poll of a busy shard waits for the node's next Raft
    ///   tick.
    /// * Polling continues for 30 intervals after the last get, and shows up in the audit log.
    /// * A write by this client invalidates the key's entry.
    /// * A hung node causes cache misses, but never results that are too stale.
    ///
    /// ```no_run
    /// # async fn example() -> kv_client::Result<()> {
    /// use kv_client::{Client, Consistency};
    /// use std::time::Duration;
    ///
    /// let client = Client::builder().url("kv://127.0.0.1:7101")?.near_cache("flags/", 16 << 20).connect().await?;
    /// let flag = client.get("flags/dark").consistency(Consistency::Bounded(Duration::from_secs(1))).await?;
    /// println!("{} hits", client.near_cache_statistics().hits);
    /// # Ok(())
    /// # }
    /// ```
    pub fn near_cache(mut self, prefix: impl AsRef<[u8]>, bytes_max: usize) -> Self {
        let prefix = prefix.as_ref().to_vec();
        self.settings.near_caches.retain(|cache| cache.prefix != prefix);
        self.settings.near_caches.push(near_cache::Settings { prefix, bytes_max });
        self
    }

    /// Connects to the cluster and returns the client. The seed nodes are queried for the shard map until one responds.
    /// This must be called within a Tokio runtime, which then drives the client's connections.
    ///
    /// If the deadline is left at its default, slow DNS lookups get extra time: up to 12 s for the seed nodes' host
    /// names, and another 12 s for those of the other nodes. A slow resolver only delays the first connection to each
    /// host. While name servers are failing, the client uses their last response. Once a seed address has responded,
    /// the client keeps using that address.
    ///
    /// # Errors
    /// * `Invalid` if there are no addresses, an address is malformed, a [`Tls`] file is unusable, or a near-cache is
    ///   too small to hold any entry.
    /// * `Denied` if the nodes reject this client, or the client rejects the nodes.
    /// * `Unavailable` if no node can be reached before the deadline.
    /// * `WrongCluster` if the nodes belong to more than one cluster, or none of them belongs to the configured
    ///   cluster.
    pub async fn connect(self) -> Result<Client> {
        self.check()?;

        let uses_default_deadline = self.connect_deadline.is_none() && self.settings.deadline == DEADLINE_DEFAULT;
        let began = Instant::now();
        let timeout = self.connect_deadline.unwrap_or(self.settings.deadline).min(TIMEOUT_MAX);

        // The second branch never completes. It only records whether DNS resolution takes more than half of the
        // timeout.
        let mut is_resolver_slow = false;
        let found = tokio::select! {
            found = ConnectedCluster::discover(&self.settings, began + timeout) => found,
            never = async {
                is_resolver_slow = uses_default_deadline && !wait_for_dns(&self.settings.dial.endpoints, began + timeout / 2).await;
                std::future::pending().await
            } => never,
        };

        // A slow resolver may have used up the deadline, so retry with a fresh deadline once the names are resolved.
        let found = match found {
            Err(error) if is_resolver_slow && error.kind() == ErrorKind::Unavailable => {
                wait_for_dns(&self.settings.dial.endpoints, began + RESOLVER_WAIT_MAX).await;
                ConnectedCluster::discover(&self.settings, Instant::now() + timeout).await?
            }
            found => found?,
        };

        if uses_default_deadline || began.elapsed() > self.settings.dial.connect_timeout {
            // Resolve the other nodes' names now, or the first calls would spend their deadlines waiting for a slow
            // resolver.
            let addresses: Vec<_> = found
                .cluster
                .routing
                .members()
                .into_iter()
                .filter_map(|node| found.cluster.routing.address(node))
                .collect();
            wait_for_dns(
                &addresses,
                if uses_default_deadline { Instant::now() + RESOLVER_WAIT_MAX } else { began + timeout },
            )
            .await;
        }

        Ok(Client { backend: Backend::of_cluster(self.settings, Some(found)) })
    }

    /// Creates the client immediately without contacting any node, so that an application can start before its cluster
    /// does. The first call discovers the cluster within its own deadline. If that fails, the next call tries again.
    /// Calls must be made within a Tokio runtime.
    ///
    /// ```no_run
    /// # async fn example() -> kv_client::Result<()> {
    /// let client = kv_client::Client::builder().url("kv://kv-0:7101,kv-1:7101")?.connect_lazy()?;
    /// // No node has been contacted yet.
    /// client.put("hello", "world").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if there are no addresses or an address is malformed. Until the cluster is discovered,
    /// calls can fail with the errors of [`ClientBuilder::connect`].
    pub fn connect_lazy(self) -> Result<Client> {
        self.check()?;
        // Report invalid certificates now rather than on the first call.
        Dialer::new(&self.settings.dial)?;
        Ok(Client { backend: Backend::of_cluster(self.settings, None) })
    }

    /// Creates a new cluster from nodes that are waiting for `kv init`. The endpoints must include one of the initial
    /// nodes, and all of those must run. Returns `true` once the cluster exists, or `false` if it already did.
    ///
    /// Call it when the cluster is installed, and not whenever your application starts. Otherwise, nodes that have lost
    /// their directories would serve a new, empty cluster.
    ///
    /// # Errors
    /// Fails with `Unavailable` if there is no cluster after the [deadline](Self::deadline); the message says what the
    /// nodes are waiting for. Fails with `WrongCluster` if they wait to form different clusters, and otherwise like
    /// [`ClientBuilder::connect`]. It is safe to repeat the call.
    pub async fn init(&self) -> Result<bool> {
        self.check()?;
        // A new cluster can't have the expected id.
        if let Some(cluster) = self.settings.dial.cluster {
            return self.clone().connect().await.map(|_| false).map_err(|error| {
                let advice = "to create a new cluster, give the addresses without a cluster id or a context";
                Error::not_applied(
                    error.kind(),
                    format!("cluster {cluster} was not found; {advice}: {}", error.message()),
                )
            });
        }
        let dialer = Dialer::new(&self.settings.dial)?;
        init(&self.settings.dial.endpoints, &dialer, self.settings.deadline.min(TIMEOUT_MAX)).await
    }

    fn check(&self) -> Result<()> {
        if self.settings.dial.endpoints.is_empty() || self.settings.dial.endpoints.len() > ENDPOINTS_MAX {
            return Err(invalid(format!(
                "{} addresses were given; 1 to {ENDPOINTS_MAX} are allowed",
                self.settings.dial.endpoints.len()
            )));
        }
        self.settings.near_caches.iter().try_for_each(near_cache::Settings::check)?;
        self.settings.dial.endpoints.iter().try_for_each(|endpoint| check(endpoint))
    }
}

/// Resolves the addresses. Returns whether all DNS lookups completed before `until`, even if some of them failed.
async fn wait_for_dns(addresses: &[String], until: Instant) -> bool {
    timeout_at(until, join_all(addresses.iter().map(|address| resolve(address)))).await.is_ok()
}

/// Parses and validates the addresses in a URL of the form `kv://host:port,host:port`.
fn parse(url: &str) -> Result<Vec<String>> {
    let list = url.trim_prefix("kv://");
    if let Some((scheme, _)) = list.split_once("://") {
        return Err(invalid(format!("the address begins with {scheme}://; write kv://host:port,host:port")));
    }
    list.trim_end_matches('/')
        .split(',')
        .map(str::trim)
        .map(|address| check(address).map(|()| address.into()))
        .collect()
}

/// The parsed query parameters of a connection URL.
#[derive(Default)]
struct Query {
    tls: Option<Tls>,
    cluster: Option<ClusterId>,
    zone: Option<String>,
}

/// Parses a query string of the form `tls=FILE&cert=FILE&key=FILE&cluster=ID&zone=NAME`. If `key` is omitted, the
/// certificate file must also contain the private key.
fn parse_query(query: &str) -> Result<Query> {
    let mistake = |cause: &str| invalid(format!("{cause}; write kv://host:port?tls=ca.pem&cert=app.pem&key=app.key"));

    let mut authorities = None;
    let mut certificate = None;
    let mut key = None;
    let mut cluster = None;
    let mut zone = None;
    for part in query.split('&').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        let place = match name {
            "tls" => &mut authorities,
            "cert" => &mut certificate,
            "key" => &mut key,
            "zone" => &mut zone,
            "cluster" => {
                let is_id = value.len() == 32 && value.bytes().all(|digit| digit.is_ascii_hexdigit());
                let id = u128::from_str_radix(value, 16).ok().filter(|_| is_id && cluster.is_none());
                let advice =
                    "`cluster` in the address must be one id: the 32 hexadecimal digits that `kv status` shows";
                cluster = Some(ClusterId(id.ok_or_else(|| invalid(advice.to_owned()))?));
                continue;
            }
            _ => return Err(mistake(&format!("unknown parameter {name:?} in the address"))),
        };

        let value = percent_decode_str(value).decode_utf8_lossy().into_owned();
        if value.is_empty() || place.replace(value).is_some() {
            return Err(match name {
                "zone" => invalid("`zone` in the address must name one zone, as in kv://host:port?zone=b".to_owned()),
                _ => mistake(&format!("`{name}` in the address must name one file")),
            });
        }
    }

    if (cluster.is_some() || zone.is_some()) && (&authorities, &certificate, &key) == (&None, &None, &None) {
        return Ok(Query { tls: None, cluster, zone });
    }

    [&authorities, &certificate, &key].into_iter().flatten().try_for_each(check_path).map_err(invalid)?;
    let tls = Tls::new(authorities.ok_or_else(|| mistake("the address names no certificate authority"))?);
    let tls = match (certificate, key) {
        (Some(certificate), key) => tls.certificate(certificate.clone(), key.unwrap_or(certificate)),
        (None, Some(_)) => return Err(mistake("the address has a key but no certificate")),
        (None, None) => tls,
    };
    Ok(Query { tls: Some(tls), cluster, zone })
}

/// Checks that the address has the form `host:port`. The host name is not resolved here, but each time a connection is
/// opened.
fn check(address: &str) -> Result<()> {
    let port = address.rsplit_once(':').filter(|(host, _)| {
        let bare = host.strip_circumfix('[', ']');
        let host = bare.unwrap_or(host);
        !host.is_empty()
            && host
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte) || (bare.is_some() && byte == b':'))
    });
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(port)) if port != 0 => Ok(()),
        _ if address.contains("kv_") => Err(invalid(REDACTED_ADDRESS_MESSAGE.to_owned())),
        _ => Err(invalid(format!("{address:?} is not an address; write host:port, as in 127.0.0.1:7101"))),
    }
}

fn invalid(message: String) -> Error {
    Error::not_applied(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use kv_proto::{AUTHORIZATION, USER};

    use super::*;
    use crate::net::dial::credential::metadata;

    #[test]
    fn an_address_may_name_certificates() {
        let tls = |url| Client::builder().url(url).map(|builder| builder.settings.dial.tls);
        assert_eq!(tls("a:1").unwrap(), None);
        assert_eq!(tls("kv://a:1,b:2/?tls=/a%26b/c+d.pem").unwrap(), Some(Tls::new("/a&b/c+d.pem")));
        assert_eq!(tls("a:1?key=k&tls=t&cert=c").unwrap(), Some(Tls::new("t").certificate("c", "k")));
        assert_eq!(tls("a:1?tls=t&cert=c\r\n").unwrap(), Some(Tls::new("t").certificate("c", "c")));
        for wrong in ["a:1?", "a:1?tls", "a:1?tls=", "a:1?tsl=t", "a:1?cert=c", "a:1?tls=t&key=k", "a:1?tls=t&tls=u"] {
            assert_eq!(tls(wrong).unwrap_err().kind(), ErrorKind::Invalid, "{wrong}");
        }
    }

    #[test]
    fn an_address_may_name_its_cluster() {
        let parsed = |query: &str| {
            Client::builder()
                .url(&format!("a:1?{query}"))
                .map(|built| (built.settings.dial.tls, built.settings.dial.cluster))
        };
        let id = ClusterId(0xabc);
        assert_eq!(parsed(&format!("cluster={id}")).unwrap(), (None, Some(id)));
        assert_eq!(parsed(&format!("cluster={id}&tls=t")).unwrap(), (Some(Tls::new("t")), Some(id)));
        for wrong in ["cluster", "cluster=abc", &format!("cluster={id}&cluster={id}"), &format!("cluster={id}&cert=c")]
        {
            assert_eq!(parsed(wrong).unwrap_err().kind(), ErrorKind::Invalid, "{wrong}");
        }
    }

    #[test]
    fn an_address_may_name_a_zone() {
        let zone = |query: &str| Client::builder().url(&format!("a:1?{query}")).map(|built| built.settings.dial.zone);
        assert_eq!(zone("zone=b").unwrap().as_deref(), Some("b"));
        assert_eq!(zone("tls=t&zone=r%26d\r\n").unwrap().as_deref(), Some("r&d"));
        for wrong in ["zone", "zone=", "zone=a&zone=b", "zone=a&cert=c"] {
            assert_eq!(zone(wrong).unwrap_err().kind(), ErrorKind::Invalid, "{wrong}");
        }
    }

    #[test]
    fn addresses_are_a_list_of_host_and_port() {
        assert_eq!(parse("kv://a:1,b.example:7102").unwrap(), ["a:1", "b.example:7102"]);
        assert_eq!(parse("127.0.0.1:7101, [::1]:7102/").unwrap(), ["127.0.0.1:7101", "[::1]:7102"]);
        for wrong in
            ["", "kv://", "a", "a:", ":1", "a:0", "a:70000", "http://a:1", "a:1,,b:2", "::1:7101", "a b:1", "u@h:1"]
        {
            let error = parse(wrong).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{wrong}");
        }
    }

    #[test]
    fn a_token_is_only_sent_securely_and_never_displayed() {
        let sent =
            |url| Client::builder().url(url).and_then(|builder| Ok((metadata(&builder.settings.dial)?, builder)));
        for url in ["kv://a@b.c:kv_hidden@h:1?tls=x@y", "a%40b.c:kv_hidden@127.0.0.1:1,[::1]:2"] {
            let (metadata, builder) = sent(url).unwrap();
            assert_eq!([AUTHORIZATION, USER].map(|key| metadata.get(key).unwrap()), ["Bearer kv_hidden", "a@b.c"]);
            assert!(!format!("{metadata:?} {builder:?}").contains("hidden"));
        }
        for url in [
            "app:kv_hidden@h:1",
            "app:kv_hidden@127.0.0.1:1,h:1",
            "kv_hidden@h:1?tls=t",
            "app:@h:1?tls=t",
            "app:kv_hidden",
            "app:kv_hidden x@h:1?tls=t",
            "https://app:kv_hidden@h:1?tls=t",
            "app:kv_hidden@h:1,app:kv_hidden@i:1?tls=t",
        ] {
            let error = sent(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}: {error}");
            assert!(!format!("{error:?}").contains("hidden"), "{url}: {error}");
        }
    }
}
