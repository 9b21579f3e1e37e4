//! Recent cluster events as seen by this node, for the web UI. Events are recorded even while the UI is closed, because
//! people usually open it after something went wrong.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use kv_client::admin::format::{node_names, shard_names};
use kv_core::{
    cluster_settings::ClusterSettings,
    shard_map::{ShardMap, Standing},
    types::NodeId,
};
use tokio::time::{Instant, sleep};

use crate::{
    admin::settings,
    shared::Shared,
    support::{clock, locks::lock},
};

/// Maximum number of recent cluster events kept for the web UI. At the limit, a new event evicts the oldest.
const EVENTS_MAX: usize = 12;
/// How long after an outage the changes that a node sees may still be old ones. Readiness alone doesn't tell, because a
/// node without a replica of the meta shard polls for the shard map and the settings.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Recent cluster events with their Unix timestamps in seconds, newest first.
#[derive(Default)]
pub(super) struct Journal(Mutex<VecDeque<(u64, String)>>);

/// Returns the peers that this node is currently connected to.
pub(super) fn reachable_peers(shared: &Shared) -> BTreeSet<NodeId> {
    let map = shared.view.map();
    let nodes = map.iter().flat_map(|map| &map.map().nodes).map(|node| node.node);
    nodes.filter(|node| shared.peering.starts.is_connected(*node)).collect()
}

impl Journal {
    pub(super) fn events(&self) -> VecDeque<(u64, String)> {
        lock(&self.0).clone()
    }

    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>) {
        self.record(vec!["this node started".to_owned()]);
        let current_state = || (reachable_peers(&shared), shared.view.map(), *shared.settings.borrow());
        let (mut peers_before, mut map_before, mut settings_before) = current_state();
        let mut back_at = Instant::now();
        let mut was_dead = false;
        loop {
            let slept_at = Instant::now();
            sleep(Duration::from_secs(1)).await;
            // A sleep that took far too long means that the process was frozen.
            if !shared.lifecycle.is_ready() || slept_at.elapsed() > CATCH_UP {
                back_at = Instant::now();
            }

            let (peers, map, settings) = current_state();
            for (verb, nodes) in
                [("lost contact with", &peers_before - &peers), ("in contact with", &peers - &peers_before)]
            {
                self.record((!nodes.is_empty()).then(|| format!("{verb} {}", node_names(&Vec::from_iter(nodes)))));
            }

            if let Some(now) = &map {
                let own = shared.identity.node();
                let is_catching_up = back_at.elapsed() < CATCH_UP;
                let before = map_before.as_ref().filter(|before| !Arc::ptr_eq(before, now));
                let mut events = before.map_or_default(|before| changes(own, before.map(), now.map()));
                // A node starts without settings, so the first ones that it loads are no change.
                if !is_catching_up || settings_before != ClusterSettings::default() {
                    events.extend(settings::changes(&settings_before, &settings, now.map()));
                }
                let when = if is_catching_up { "at an earlier time: " } else { "" };
                self.record(events.iter().map(|event| format!("{when}{event}")));

                let is_dead = now.map().members.standing(own) == Standing::Dead;
                self.record((is_dead && !was_dead).then(|| "this node is rejoining after an outage".to_owned()));
                was_dead = is_dead;
            }
            peers_before = peers;
            map_before = map;
            settings_before = settings;
        }
    }

    fn record(&self, events: impl IntoIterator<Item = String>) {
        let mut journal = lock(&self.0);
        events.into_iter().for_each(|event| journal.push_front((clock::seconds(), event)));
        journal.truncate(EVENTS_MAX);
    }
}

/// Describes the membership changes and shard splits between two shard maps, for the web UI's list of recent events.
/// Replica moves are omitted, because they would push all other events off that list.
/// So is the death of this node, `own`, which it can only learn about once it is back.
fn changes(own: NodeId, before: &ShardMap, now: &ShardMap) -> Vec<String> {
    let joined = now.nodes.iter().filter(|node| before.node(node.node).is_none());
    let mut events: Vec<_> = joined.map(|node| format!("node {} joined", node.node)).collect();
    for node in before.nodes.iter().map(|node| node.node) {
        events.push(match now.members.standing(node) {
            unchanged if unchanged == before.members.standing(node) => continue,
            Standing::Dead if node == own => continue,
            Standing::Dead => format!("node {node} was declared dead"),
            Standing::Filling => format!("node {node} is receiving its share of the replicas"),
            other => format!("node {node} is {other:?}").to_lowercase(),
        });
    }
    let new: Vec<_> = now.shards.iter().map(|row| row.shard).filter(|shard| before.row(*shard).is_none()).collect();
    events.extend((!new.is_empty()).then(|| format!("a split created {}", shard_names(&new))));
    events
}
