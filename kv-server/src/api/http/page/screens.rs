//! Renders the web UI's screens. The templates are checked against these types at compile time.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use askama::Template;
use bytes::Bytes;
use kv_client::{
    ReplicaStatus, ShardStatus,
    admin::{Node, Shard, Standing, doctor::quantile, format},
};
use kv_common::text::shown;
use kv_core::{
    error::Error,
    types::{NodeId, ShardId},
};
use kv_proto::v1;

use super::{
    charts::{State, curve},
    journal::Journal,
    topics::{Topics, oldest_age, stored_size},
    view::{Traffic, View, is_healthy},
};
use crate::api::http::query::Query;

/// Maximum number of rows in the web UI's shard table. Its other long lists are limited to `ROWS_MAX` rows.
const SHARDS_MAX: usize = 100;
const ROWS_MAX: usize = 15;
/// Number of node colour classes (`n0`, `n1` and so on) in the stylesheet.
const COLOURS: u64 = 8;

/// The web UI screen that a browser requests, with its filters.
#[derive(Clone, Copy)]
pub(super) struct ScreenRequest {
    pub(super) screen: &'static str,
    /// If set, only shards with a replica on this node are shown.
    node: Option<u64>,
    /// If set, shards are listed in order starting at this id, instead of least healthy first.
    from: Option<u64>,
}

impl ScreenRequest {
    pub(super) fn parse(query: &Query) -> Result<Self, Error> {
        query.allow("the page", &["screen", "node", "from"])?;
        let screens = ["overview", "nodes", "shards", "keys", "topics", "hot"];
        let screen = |text: &str| {
            screens.into_iter().find(|it| *it == text).ok_or(format!("it must be one of {}", screens.join(", ")))
        };
        let number = |name| query.read(name, |text| text.parse().map_err(|_| "it is not a number".to_owned()));
        Ok(Self {
            screen: query.read("screen", screen)?.unwrap_or(screens[0]),
            node: number("node")?,
            from: number("from")?,
        })
    }
}

/// The user who is viewing the web UI.
pub(super) struct Viewer<'a> {
    /// The user's name, which is empty if authentication is off.
    pub(super) name: String,
    /// Whether the HTTP port serves the key-value API (`--http-data`).
    pub(super) has_keys: bool,
    /// The key prefixes that the user may read.
    pub(super) readable: &'a [Bytes],
    /// The topics that the user may read. `None` unless the user is viewing the web UI's topics screen and the HTTP
    /// port serves the key-value API.
    pub(super) topics: Option<&'a Topics>,
}

#[derive(Template)]
#[template(path = "screen.html", whitespace = "minimize")]
struct Screen<'a> {
    view: &'a View,
    wanted: ScreenRequest,
    viewer: &'a Viewer<'a>,
    journal: &'a Journal,
}

pub(super) fn render(view: &View, wanted: ScreenRequest, viewer: &Viewer<'_>, journal: &Journal) -> String {
    Screen { view, wanted, viewer, journal }.to_string()
}

impl Screen<'_> {
    fn curves(&self) -> (String, String) {
        let traffic = self.view.traffic.iter();
        (curve(traffic.clone().map(|it| it.rate)), curve(traffic.map(|it| it.p99.unwrap_or(0.0))))
    }

    fn data_bytes(&self) -> u64 {
        self.view.layout().shards.iter().filter_map(|shard| shard.data_bytes).fold(0, u64::saturating_add)
    }

    fn least_room(&self) -> String {
        size(&self.view.checkup.capacity.disks.iter().map(|disk| disk.room_bytes).min())
    }

    fn backup(&self) -> String {
        match self.view.layout().last_backup {
            Some(last) => {
                last.elapsed().map_or("in the future".to_owned(), |age| format!("{} ago", format::span(age.as_secs())))
            }
            None if self.view.layout().outlook.is_some() => "none".to_owned(),
            None => "unknown".to_owned(),
        }
    }

    /// Returns the cluster's hosts (server processes), least healthy first. Each host is represented by one `Node`.
    fn nodes(&self) -> Vec<&Node> {
        let mut nodes = Vec::from_iter(&self.view.hosts);
        nodes.sort_by_key(|node| Reverse(condition(node).0));
        nodes
    }

    fn members(&self, host: &Node) -> Vec<NodeId> {
        self.view.layout().members_of(host.node)
    }

    /// Returns the number of data shards led by the nodes of a host (server process). The meta shard isn't counted,
    /// since it owns no part of the hash ring.
    fn led_by(&self, node: &Node) -> usize {
        let layout = self.view.layout();
        let leaders = layout.shards.iter().filter(|shard| shard.arc.is_some()).filter_map(|shard| shard.leader);
        leaders.filter(|leader| layout.host_of(*leader) == node.node).count()
    }

    /// Returns the request statistics of a host (server process), and the highest p99 fsync latency among the nodes
    /// that it runs.
    fn traffic_of(&self, node: &Node) -> Option<(Traffic, Option<f64>)> {
        let members = self.view.layout().members_of(node.node);
        let all: Vec<_> = members.iter().filter_map(|member| self.view.vitals.get(member)).collect();
        let syncs = all.iter().filter_map(|vitals| quantile(&vitals.syncs, 0.99)).reduce(f64::max);
        (!all.is_empty()).then(|| (Traffic::of(all), syncs))
    }

    /// Returns the host name and port of another node's web UI, if that node serves one. The host name is the one that
    /// the node advertises to clients.
    fn ui_address(&self, node: &Node) -> Option<String> {
        let port = self.view.vitals.get(&node.node)?.ui_port;
        let (host, _) = node.client_address.rsplit_once(':')?;
        (port != 0 && node.node != self.view.node).then(|| format!("{host}:{port}"))
    }

    /// Returns the CSS colour class of a node. Nodes that run in the same server process share a colour.
    fn colour(&self, node: &NodeId) -> String {
        format!("n{}", self.view.layout().host_of(*node).0 % COLOURS)
    }

    fn replica_colour(&self, replica: &ReplicaStatus) -> String {
        if is_healthy(replica) { self.colour(&replica.node) } else { "lost".to_owned() }
    }

    /// Returns the CSS class and the symbol for the state of the network link between two hosts.
    fn link(&self, from: &Node, to: &Node) -> (&'static str, &'static str) {
        let mut broken = self.view.layout().broken_links.iter();
        let is_on = |node: &NodeId, host: &Node| self.view.layout().host_of(*node) == host.node;
        match from.report {
            _ if from.node == to.node => ("none", ""),
            Ok(_)
                if to.is_silent() || broken.any(|it| is_on(&it.to, to) && it.from.iter().any(|it| is_on(it, from))) =>
            {
                ("critical", "×")
            }
            Ok(_) if to.report.is_ok() => ("ok", "✓"),
            _ => ("none", "?"),
        }
    }

    /// Returns the rows of the web UI's shard table, and the number of rows that were omitted because they exceed
    /// `SHARDS_MAX`.
    fn shards(&self) -> (Vec<(&Shard, &ShardStatus, State)>, usize) {
        let ScreenRequest { node, from, .. } = self.wanted;
        let detail = &self.view.checkup.detail;
        let all = detail.layout.shards.iter().zip(&detail.status.shards).zip(&self.view.states);
        let mut rows: Vec<_> = all.map(|((shard, status), state)| (shard, status, *state)).collect();
        rows.retain(|(shard, ..)| {
            Some(shard.shard.0) >= from
                && node.is_none_or(|node| {
                    shard.replicas.iter().any(|it| it.node.0 == node || detail.layout.host_of(it.node).0 == node)
                })
        });
        rows.sort_by_key(|(.., state)| from.is_none().then_some(Reverse(*state)));
        let omitted = rows.len().saturating_sub(SHARDS_MAX);
        rows.truncate(SHARDS_MAX);
        (rows, omitted)
    }

    /// Returns the ten busiest shards or key prefixes across all nodes, each with its operation rate and its percentage
    /// of all operations.
    fn busiest<'a, K: Ord>(
        &'a self,
        list: fn(&v1::Vitals) -> &[v1::Busy],
        key: impl Fn(&'a v1::Busy) -> Option<K>,
    ) -> Vec<(K, f64, f64)> {
        let mut rates = BTreeMap::<K, f64>::new();
        let nodes = self.view.vitals.values();
        for (key, rate) in nodes.clone().flat_map(list).filter_map(|busy| Some((key(busy)?, busy.per_second))) {
            *rates.entry(key).or_default() += rate;
        }
        let all: f64 = nodes.map(|vitals| vitals.operations_per_second).sum();
        let mut rows: Vec<_> = rates.into_iter().map(|(key, rate)| (key, rate, (100.0 * rate / all).round())).collect();
        rows.sort_by(|one, other| other.1.total_cmp(&one.1));
        rows.truncate(10);
        rows
    }

    fn busy_shards(&self) -> Vec<(u64, f64, f64)> {
        self.busiest(|vitals| &vitals.shards, |busy| Some(busy.shard))
    }

    fn busy_prefixes(&self) -> Vec<(String, f64, f64)> {
        // A user of `orders/eu/` also sees `orders/`, but not `orders`, which would be a whole key of someone else.
        let overlaps = |busy: &[u8], own: &[u8]| {
            busy.starts_with(own) || (own.starts_with(busy) && matches!(busy, [.., b'/' | b':']))
        };
        let is_shown = |busy: &v1::Busy| {
            self.viewer.has_keys && self.viewer.readable.iter().any(|own| overlaps(&busy.prefix, own))
        };
        self.busiest(|vitals| &vitals.prefixes, |busy| is_shown(busy).then(|| shown(&busy.prefix)))
    }

    fn slow(&self) -> Vec<(NodeId, &v1::SlowOperation)> {
        let all = self.view.vitals.iter().flat_map(|(node, vitals)| vitals.slow.iter().map(|slow| (*node, slow)));
        let mut rows: Vec<_> = all.collect();
        rows.sort_by_key(|(_, slow)| Reverse((slow.seconds, slow.took_ms)));
        rows.truncate(ROWS_MAX);
        rows
    }
}

/// Returns a node's health state, which determines its colour, a short label, and a tooltip that explains the label.
fn condition(node: &Node) -> (State, &'static str, &'static str) {
    let changing = |tooltip| (State::Changing, node.standing_label(), tooltip);
    match (&node.report, node.standing) {
        _ if node.is_silent() => (State::Unserved, "down", "Neither this node nor any shard's leader can reach it."),
        (Err(_), _) => (
            State::Degraded,
            "no status",
            "Its peers heard from it a moment ago, but this node can't fetch its status.",
        ),
        _ if node.is_unreachable => (State::Unserved, "unreachable", "It runs, but most nodes can't connect to it."),
        (Ok(report), _) if !report.ready => (State::Degraded, "not ready", "It runs, but doesn't serve clients."),
        _ if node.is_slow => (State::Degraded, "slow", "It is much slower than its peers, so it leads no shards."),
        (_, Standing::Active) => (State::Healthy, "up", "It serves clients."),
        (_, Standing::Dead) => changing("It is back after a long outage, and gets no new replicas yet."),
        (_, Standing::Filling) => changing("It is receiving its share of the replicas."),
        _ => changing("Its replicas move to other nodes."),
    }
}

// The helpers below take references, because that is how templates pass values.

/// Returns the number of committed entries that the shard's slowest replica is missing.
fn lag(shard: &ShardStatus) -> u64 {
    let of_replica = |replica: &ReplicaStatus| {
        replica
            .report
            .as_ref()
            .map(|own| own.lag)
            .or(replica.followed.map(|it| shard.commit.saturating_sub(it.matched)))
    };
    shard.replicas.iter().filter_map(of_replica).max().unwrap_or(0)
}

fn shard_name(shard: &ShardId) -> String {
    if shard.0 == 0 { "meta".to_owned() } else { shard.to_string() }
}

fn size(bytes: &Option<u64>) -> String {
    bytes.map_or("–".to_owned(), format::size)
}

fn days(days: &f64) -> String {
    format::span((days * 86_400.0) as u64)
}

/// Formats a number with about three significant digits.
fn number(value: &f64) -> String {
    match *value {
        value @ 10_000.0.. => format!("{:.1}k", value / 1_000.0),
        value @ (0.0 | 10.0..) => format!("{value:.0}"),
        value @ 1.0.. => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

fn millis(seconds: &Option<f64>) -> String {
    seconds.map_or("–".to_owned(), |seconds| format!("{} ms", number(&(1_000.0 * seconds))))
}

/// Formats a Unix timestamp in UTC. The date is omitted if it is the same day on which the cluster status in `view` was
/// polled.
fn time(view: &View, seconds: &u64) -> String {
    // The formatter fails beyond the year 9999.
    let seconds = *seconds.min(&(1 << 37));
    let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string();
    text[if seconds / 86_400 == view.seconds / 86_400 { 11 } else { 0 }..19].replace('T', " ")
}
