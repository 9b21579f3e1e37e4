//! The builder of a [`Client`]: addresses, deadlines and defaults.

use std::time::Duration;

use futures_util::future::join_all;
use kv_core::{types::ClusterId, users::is_name};
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout_at};

use super::{
    backend::{Backend, ConnectedCluster, DEADLINE_DEFAULT, Settings, TIMEOUT_MAX},
    client::Client,
    near_cache,
};
use crate::{
    model::{
        error::{Error, ErrorKind, Result},
        types::{Consistency, Durability, Secret},
    },
    net::{
        dial::{dialer::Dialer, tls::Tls},
        transport::resolve,
    },
};

/// The greatest number of addresses that a client accepts. A longer list is refused as `Invalid`.
pub const ENDPOINTS_MAX: usize = 100;

/// Time for the first lookup of a name, unless a deadline is set. glibc waits 5 s for each dead name server, which would use up
/// the default deadline.
const RESOLVER_WAIT_MAX: Duration = Duration::from_secs(12);

/// The message for an address that may hold a token, and so is not shown.
const REDACTED_ADDRESS_MESSAGE: &str =
    "this is not an address; write kv://host:port or kv://user:token@host:port,host:port";

/// Configures and makes a [`Client`].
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
    /// Connects to a cluster with default settings. See [`ClientBuilder`] for others.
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
    /// As [`ClientBuilder::url`] and [`ClientBuilder::connect`].
    pub async fn connect(url: impl AsRef<str>) -> Result<Self> {
        Self::builder().url(url.as_ref())?.connect().await
    }

    /// Configures a client with other settings than the defaults.
    pub fn builder() -> ClientBuilder {
        ClientBuilder { settings: Settings::default(), connect_deadline: None }
    }
}

impl ClientBuilder {
    /// The first nodes to ask, as `host:port`. A single reachable node is enough: the client learns the others from it.
    pub fn endpoints<S: Into<String>>(mut self, endpoints: impl IntoIterator<Item = S>) -> Self {
        self.settings.dial.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// The first nodes to ask, as `kv://host:port,host:port`. The `kv://` may be left out.
    ///
    /// `?tls=ca.pem` at the end switches [`Tls`] on, and `&cert=app.pem&key=app.key` adds the client's certificate. In the
    /// names of these files, write `%26` for `&` and `%25` for `%`. `kv://user:token@host:port` gives a [token](Self::token).
    /// `?cluster=ID` names the [cluster](Self::cluster), and `?zone=NAME` the [zone](Self::zone).
    ///
    /// # Errors
    /// `Invalid` if the text is not such a list.
    pub fn url(mut self, url: &str) -> Result<Self> {
        let dial = &mut self.settings.dial;
        let (mut list, query) = url.split_once('?').map_or((url, None), |(list, query)| (list, Some(query)));
        if let Some((credential, rest)) = list.rsplit_once('@') {
            let credential =
                percent_decode_str(credential.strip_prefix("kv://").unwrap_or(credential)).decode_utf8_lossy();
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

    /// The cluster's id, as `kv status` and [`Client::cluster_id`] show it. Nodes of other clusters are then ignored. Without
    /// it, the client refuses addresses of several clusters, but takes any cluster if that one alone answers in time.
    pub fn cluster(mut self, cluster: ClusterId) -> Self {
        self.settings.dial.cluster = Some(cluster);
        self
    }

    /// The client's zone, as its nodes name it with `--zone`; an empty text for none. Stale and bounded reads, and watches,
    /// try the nodes of that zone first. If no node is in it, the client logs a warning and uses all nodes.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.settings.dial.zone = Some(zone.into());
        self
    }

    /// The token of a user; an empty text for none. It counts before a certificate, and is sent only over TLS or to a loopback
    /// address. By default a client with [`Tls`] takes the token from the variable `KV_TOKEN`.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.settings.dial.user = None;
        self.settings.dial.token = Some(Secret(token.into()));
        self
    }

    /// Encrypts all connections. The client never falls back to a connection without TLS.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.settings.dial.tls = Some(tls);
        self
    }

    /// Deadline of each call that sets none; 5 s by default. It includes all retries.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.settings.deadline = deadline;
        self
    }

    /// Time to connect to one node; 2 s by default.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.dial.connect_timeout = timeout;
        self
    }

    /// Time for [`ClientBuilder::connect`] to find the cluster; by default that of [`ClientBuilder::deadline`]. Nodes
    /// that do not answer are asked again until then, so set a longer time for a cluster that is still starting.
    ///
    /// ```no_run
    /// # async fn example() -> kv_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let client = kv_client::Client::builder().url("kv://kv-0:7101,kv-1:7101")?;
    /// let client = client.connect_deadline(Duration::from_secs(60)).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect_deadline(mut self, deadline: Duration) -> Self {
        self.connect_deadline = Some(deadline);
        self
    }

    /// The consistency of reads that set none; linearizable by default.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.settings.consistency = consistency;
        self
    }

    /// The durability of plain puts and deletes that set none; by default the cluster decides. A write with a condition
    /// or a result is always sync.
    pub fn durability(mut self, durability: Durability) -> Self {
        self.settings.durability = Some(durability);
        self
    }

    /// Answers bounded gets of the keys under a prefix from a cache in the client, of at most so many bytes. The clones of
    /// a client share it.
    ///
    /// Each call adds a cache with its own size. A key under several of the prefixes uses the cache of the longest. A second
    /// call with the same prefix changes the size of that cache.
    ///
    /// The promise of [`Consistency::Bounded`] stays the same. The cache follows the changes of the keys, and answers only while
    /// it can prove that an entry is within the bound. Otherwise the get goes to the cluster. Absent keys are cached too.
    ///
    /// * Only [`Client::get`] and [`Client::get_many`] use it, with a bound of 100 ms or more.
    /// * An entry counts with its key, its value and 192 bytes. The entry that was read least recently makes room.
    /// * Each shard that is being read gets one or two requests in each third of the bound, and at least each second.
    /// * The user needs the right to read the whole prefix. A user who loses it may get answers from the cache for as long as
    ///   the bound, and at most for 10 s.
    /// * Bounds near 100 ms miss often, because a request to a busy shard waits for the node's next tick.
    /// * The requests go on for 30 rounds after the last get, and appear in the audit log.
    /// * A write by this client drops the key's entry. A node that hangs causes misses, never older answers.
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

    /// Asks the given nodes for the cluster's map until one answers, and makes the client. Must be called within a
    /// Tokio runtime, which then runs the client's connections. With the default deadline, a slow resolver gets up to 12 s
    /// more for the given names, and as much for those of the other nodes.
    ///
    /// A slow resolver delays only the first connection to a name. While the name servers fail, the client uses their
    /// last answer. The client keeps using a given address that has answered.
    ///
    /// # Errors
    /// * `Invalid` if there is no address, one is malformed, a file of [`Tls`] can't be used, or a near-cache could hold nothing.
    /// * `Denied` if the nodes don't accept this client, or it does not accept them.
    /// * `Unavailable` if no node can be reached within the deadline.
    /// * `WrongCluster` if the nodes belong to more than one cluster, or all to others than the one that is named.
    pub async fn connect(self) -> Result<Client> {
        self.check()?;

        let is_patient = self.connect_deadline.is_none() && self.settings.deadline == DEADLINE_DEFAULT;
        let began = Instant::now();
        let timeout = self.connect_deadline.unwrap_or(self.settings.deadline).min(TIMEOUT_MAX);

        // The second branch never ends. It only notes whether the resolver takes over half of the time.
        let mut is_resolver_slow = false;
        let found = tokio::select! {
            found = ConnectedCluster::find(&self.settings, began + timeout) => found,
            never = async {
                is_resolver_slow = is_patient && !wait_for_dns(&self.settings.dial.endpoints, began + timeout / 2).await;
                std::future::pending().await
            } => never,
        };

        // A slow resolver may have used up the deadline, so the search gets a second one once the names are resolved.
        let found = match found {
            Err(error) if is_resolver_slow && error.kind() == ErrorKind::Unavailable => {
                wait_for_dns(&self.settings.dial.endpoints, began + RESOLVER_WAIT_MAX).await;
                ConnectedCluster::find(&self.settings, Instant::now() + timeout).await?
            }
            found => found?,
        };

        if is_patient || began.elapsed() > self.settings.dial.connect_timeout {
            // The first calls would spend their time on a slow resolver.
            let addresses: Vec<_> = found
                .cluster
                .routing
                .members()
                .into_iter()
                .filter_map(|node| found.cluster.routing.address(node))
                .collect();
            wait_for_dns(&addresses, if is_patient { Instant::now() + RESOLVER_WAIT_MAX } else { began + timeout })
                .await;
        }

        Ok(Client { backend: Backend::of_cluster(self.settings, Some(found)) })
    }

    /// Makes the client at once, without asking any node, so that an application can start before its cluster. The
    /// first call looks for the cluster, within its own deadline; if it fails, the next call looks again. Calls must be
    /// made within a Tokio runtime.
    ///
    /// ```no_run
    /// # async fn example() -> kv_client::Result<()> {
    /// let client = kv_client::Client::builder().url("kv://kv-0:7101,kv-1:7101")?.connect_lazy()?;
    /// // No node was asked until here.
    /// client.put("hello", "world").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if there is no address, or one is malformed. Until the cluster is found, calls fail with the errors of
    /// [`ClientBuilder::connect`].
    pub fn connect_lazy(self) -> Result<Client> {
        self.check()?;
        // A mistake in the certificates shows now, and not at the first call.
        Dialer::new(&self.settings.dial)?;
        Ok(Client { backend: Backend::of_cluster(self.settings, None) })
    }

    fn check(&self) -> Result<()> {
        if self.settings.dial.endpoints.is_empty() || self.settings.dial.endpoints.len() > ENDPOINTS_MAX {
            return Err(invalid(format!(
                "{} addresses are given; 1 to {ENDPOINTS_MAX} are allowed",
                self.settings.dial.endpoints.len()
            )));
        }
        self.settings.near_caches.iter().try_for_each(near_cache::Settings::check)?;
        self.settings.dial.endpoints.iter().try_for_each(|endpoint| check(endpoint))
    }
}

/// Waits for the resolver. Returns whether it has answered for all addresses in time, even if with an error.
async fn wait_for_dns(addresses: &[String], until: Instant) -> bool {
    timeout_at(until, join_all(addresses.iter().map(|address| resolve(address)))).await.is_ok()
}

/// The addresses in `kv://host:port,host:port`.
fn parse(url: &str) -> Result<Vec<String>> {
    let list = url.strip_prefix("kv://").unwrap_or(url);
    if let Some((scheme, _)) = list.split_once("://") {
        return Err(invalid(format!("the address begins with {scheme}://; write kv://host:port,host:port")));
    }
    list.trim_end_matches('/')
        .split(',')
        .map(str::trim)
        .map(|address| check(address).map(|()| address.into()))
        .collect()
}

/// The parameters of an address.
#[derive(Default)]
struct Query {
    tls: Option<Tls>,
    cluster: Option<ClusterId>,
    zone: Option<String>,
}

/// The parts of `tls=FILE&cert=FILE&key=FILE&cluster=ID&zone=NAME`. The certificate's file may hold the key too.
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
            _ => return Err(mistake(&format!("an address has no parameter {name:?}"))),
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

    let tls = Tls::new(authorities.ok_or_else(|| mistake("the address names no authority"))?);
    let tls = match (certificate, key) {
        (Some(certificate), key) => tls.certificate(certificate.clone(), key.unwrap_or(certificate)),
        (None, Some(_)) => return Err(mistake("the address has a key and no certificate")),
        (None, None) => tls,
    };
    Ok(Query { tls: Some(tls), cluster, zone })
}

/// Checks that the address is `host:port`. The host name is not resolved here, but at each connect.
fn check(address: &str) -> Result<()> {
    let port = address.rsplit_once(':').filter(|(host, _)| {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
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
    fn a_token_is_sent_only_where_it_is_safe_and_shown_nowhere() {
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
