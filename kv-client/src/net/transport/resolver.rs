//! A caching DNS resolver, which ensures that slow name resolution only delays the first connection to a host.
//!
//! The system resolver can take longer than the connect timeout: glibc waits 5 s for each dead name server. Each lookup
//! therefore runs on its own thread and continues even if its caller gives up, and the cached result is used while a
//! refresh is slow.
//!
//! Invariant: a name's cached addresses are only discarded when a name server reports that it has none. Any other
//! lookup failure says nothing about the name, so the cached addresses stay in use.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    process,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use once_cell::race::OnceBox;
use tokio::{sync::watch, time::timeout};

use super::{NotConnected, host_of};
use crate::model::poison::lock;

/// Maximum number of host names in the DNS cache. When it is full, the least recently used name is evicted.
const NAMES_MAX: usize = 1_024;
/// How long a successful DNS lookup is cached before it is refreshed.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a connection attempt waits for a DNS refresh before falling back to the cached result.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a connection attempt waits for the first DNS lookup of a name, when there is no cached result to fall back
/// on.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The glibc and musl error messages for a host name that has no address. They are matched as text because the standard
/// library doesn't expose the error code.
///
/// macOS is not covered, because it uses the same message for an unknown name and for a network outage. On macOS,
/// cached addresses are therefore kept until a lookup returns new ones.
const NO_SUCH_NAME: [&str; 4] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
];

/// The resolver of the first process that needed one. The resolvers of forked child processes are chained from it.
static FIRST: OnceBox<ProcessResolver> = OnceBox::new();

/// One process's DNS resolver, stored in a linked list that gains an element with each fork.
///
/// A forked child inherits its parent's memory but not its threads, so an inherited lookup would never finish and an
/// inherited mutex could stay locked forever. Each process therefore has its own resolver, which it finds by walking
/// the list without taking a lock.
struct ProcessResolver {
    process_id: u32,
    resolver: Resolver,
    child: OnceBox<Self>,
}

fn resolver_of(first: &OnceBox<ProcessResolver>, process_id: u32) -> &Resolver {
    let mut place = first;
    loop {
        let link = place.get_or_init(|| {
            let resolver = Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect()));
            Box::new(ProcessResolver { process_id, resolver, child: OnceBox::new() })
        });
        if link.process_id == process_id {
            return &link.resolver;
        }
        place = &link.child;
    }
}

type Answer = Result<Vec<SocketAddr>, String>;
type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

#[derive(Default)]
struct CacheEntry {
    /// The cached lookup result, and when the last lookup finished.
    last: Option<(Answer, Instant)>,
    /// Whether a lookup is in progress. At most one lookup runs per name.
    is_lookup_running: bool,
}

impl CacheEntry {
    /// Records the result of the running lookup. A failure keeps the cached addresses, unless it reports that the name
    /// has no address.
    fn end_lookup(&mut self, host: &str, result: io::Result<Vec<SocketAddr>>) {
        let answer = match (result, self.last.take()) {
            (Ok(addresses), _) => Ok(addresses),
            (Err(error), Some((Ok(known), _))) if !is_no_such_name(&error) => {
                tracing::debug!(host, %error, "a DNS lookup failed; still using the last known addresses");
                Ok(known)
            }
            (Err(error), _) => Err(format!("the name {host} can't be resolved: {error}")),
        };
        *self = Self { last: Some((answer, Instant::now())), is_lookup_running: false };
    }
}

fn is_no_such_name(error: &io::Error) -> bool {
    let message = error.to_string();
    NO_SUCH_NAME.iter().any(|words| message.ends_with(words))
}

struct Resolver {
    lookup: Arc<Lookup>,
    /// The cache entry for each host name, with the time at which it was last used.
    names: Mutex<BTreeMap<String, (watch::Sender<CacheEntry>, Instant)>>,
}

/// Waits until the host in `host:port` is resolved. Call this before starting a connect timeout, so that a slow first
/// lookup doesn't count against it.
///
/// # Errors
/// Fails if the name can't be resolved, or if its first lookup doesn't finish within 30 s.
pub async fn resolve(address: &str) -> Result<(), NotConnected> {
    let host = host_of(address);
    // IP addresses need no lookup. That includes IPv6 addresses with a scope, which `IpAddr` doesn't parse.
    if host.parse::<IpAddr>().is_ok() || host.contains(':') {
        return Ok(());
    }
    resolver_of(&FIRST, process::id())
        .addresses(host, Duration::ZERO)
        .await
        .map(drop)
        .map_err(NotConnected::Unreachable)
}

/// Resolves `host` to socket addresses, with the port set to 0.
pub(super) async fn addresses(host: &str) -> io::Result<Vec<SocketAddr>> {
    resolver_of(&FIRST, process::id()).addresses(host, REFRESH_TIMEOUT).await.map_err(io::Error::other)
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { lookup: Arc::new(lookup), names: Mutex::default() }
    }

    /// Resolves `host`, falling back to its cached addresses if a refresh takes longer than `newer_wait`.
    async fn addresses(&self, host: &str, newer_wait: Duration) -> Answer {
        let mut name = self.look_up(host);
        // With cached addresses, wait only briefly. With no cached result at all, there is nothing to fall back on.
        let wait = match name.borrow().last {
            Some((Ok(_), _)) => newer_wait,
            Some((Err(_), _)) => REFRESH_TIMEOUT,
            None => FIRST_LOOKUP_TIMEOUT,
        };
        // On timeout, fall back to the cached result.
        let _is_late = timeout(wait, name.wait_for(|name| !name.is_lookup_running)).await.is_err();
        let last = name.borrow().last.clone();
        last.map_or_else(
            || {
                Err(format!(
                    "the name {host} is not resolved after {FIRST_LOOKUP_TIMEOUT:?}; check this machine's name servers"
                ))
            },
            |(answer, _)| answer,
        )
    }

    /// Starts a lookup for `host`, unless one is already running or the cached addresses are still fresh. Returns a
    /// receiver for the host's cache entry.
    fn look_up(&self, host: &str) -> watch::Receiver<CacheEntry> {
        let name = self.cache_entry(host);
        let is_due = name.send_if_modified(|name| {
            let is_fresh = matches!(name.last, Some((Ok(_), at)) if at.elapsed() < CACHE_TTL);
            !is_fresh && !std::mem::replace(&mut name.is_lookup_running, true)
        });
        let answered = {
            let name = name.clone();
            let host = host.to_owned();
            move |result| name.send_modify(|name| name.end_lookup(&host, result))
        };
        if is_due {
            let lookup = Arc::clone(&self.lookup);
            let host = host.to_owned();
            let sender = answered.clone();
            // Use a dedicated thread rather than a blocking task, which a runtime would wait for when it shuts down.
            if let Err(error) = thread::Builder::new().name("resolver".to_owned()).spawn(move || sender(lookup(&host)))
            {
                answered(Err(error));
            }
        }
        name.subscribe()
    }

    fn cache_entry(&self, host: &str) -> watch::Sender<CacheEntry> {
        let mut names = lock(&self.names);
        if names.len() >= NAMES_MAX && !names.contains_key(host) {
            let oldest = names.iter().min_by_key(|(_, (_, used))| *used).map(|(host, _)| host.clone());
            names.remove(&oldest.unwrap_or_default());
        }
        let now = Instant::now();
        let (name, used) =
            names.entry(host.to_owned()).or_insert_with(|| (watch::Sender::new(CacheEntry::default()), now));
        *used = now;
        name.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    /// Creates a resolver whose lookups block until the test sends their results.
    fn resolver() -> (Resolver, mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let (answers, answered) = mpsc::channel();
        let answered = Mutex::new(answered);
        (Resolver::new(move |_| answered.lock().unwrap().recv().unwrap_or(Ok(Vec::new()))), answers)
    }

    fn at(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 0).into()]
    }

    fn age(resolver: &Resolver) {
        resolver.cache_entry("a").send_modify(|name| name.last.as_mut().unwrap().1 -= CACHE_TTL);
    }

    #[tokio::test]
    async fn a_lookup_outlives_its_caller_and_its_result_is_used_during_a_slow_refresh() {
        let (resolver, answers) = resolver();
        for _ in 0..3 {
            assert_eq!(resolver.addresses("a", REFRESH_TIMEOUT).now_or_never(), None);
        }
        answers.send(Ok(at(1))).unwrap();
        assert_eq!(resolver.addresses("a", Duration::ZERO).await, Ok(at(1)));
        age(&resolver);
        assert_eq!(resolver.addresses("a", Duration::ZERO).await, Ok(at(1)));
        answers.send(Ok(at(2))).unwrap();
        assert_eq!(resolver.addresses("a", FIRST_LOOKUP_TIMEOUT).await, Ok(at(2)), "only one lookup ran at a time");
    }

    /// Runs one lookup that finishes with `result`, and returns what is cached afterwards.
    async fn after_lookup(
        resolver: &Resolver,
        answers: &mpsc::Sender<io::Result<Vec<SocketAddr>>>,
        result: Result<Vec<SocketAddr>, &str>,
    ) -> Answer {
        let mut name = resolver.look_up("a");
        answers.send(result.map_err(io::Error::other)).unwrap();
        let answer = name.wait_for(|name| !name.is_lookup_running).await.unwrap().last.clone().unwrap().0;
        age(resolver);
        answer
    }

    #[tokio::test]
    async fn a_name_keeps_its_addresses_until_a_name_server_says_otherwise() {
        let (resolver, answers) = resolver();
        let after = async |result| after_lookup(&resolver, &answers, result).await;
        let silence = "failed to lookup address information: Temporary failure in name resolution";
        let denial = "failed to lookup address information: Name or service not known";
        let unresolved = |cause| Err(format!("the name a can't be resolved: {cause}"));

        assert_eq!(after(Err(silence)).await, unresolved(silence));
        assert_eq!(after(Ok(at(1))).await, Ok(at(1)));
        for failure in [silence, silence, "Too many open files (os error 24)"] {
            assert_eq!(after(Err(failure)).await, Ok(at(1)), "{failure}");
        }

        assert_eq!(after(Ok(at(2))).await, Ok(at(2)));
        assert_eq!(after(Err(denial)).await, unresolved(denial));
        assert_eq!(after(Err(silence)).await, unresolved(silence));
    }

    #[tokio::test]
    async fn a_child_of_a_fork_inherits_no_lookup_and_no_lock() {
        let first = OnceBox::new();
        let parent = resolver_of(&first, 1);
        parent.cache_entry("127.0.0.1").send_modify(|name| name.is_lookup_running = true);
        std::mem::forget(parent.names.lock().unwrap());

        let child = resolver_of(&first, 2);
        assert!(child.names.try_lock().is_ok());
        assert_eq!(child.addresses("127.0.0.1", FIRST_LOOKUP_TIMEOUT).await, Ok(at(1)));
        assert!(std::ptr::eq(resolver_of(&first, 2), child));
    }

    #[test]
    fn the_cache_size_is_bounded() {
        let (resolver, _) = resolver();
        (0..2 * NAMES_MAX).for_each(|number| drop(resolver.cache_entry(&number.to_string())));
        assert_eq!(resolver.names.lock().unwrap().len(), NAMES_MAX);
    }
}
