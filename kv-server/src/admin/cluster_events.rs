//! Audits the changes of members that no user has requested: joins, nodes that are declared dead or are back, new zones and
//! weights, and recoveries.
//!
//! The node that leads the meta shard when its map shows the change records it, in its audit log and in the meta shard. So
//! a cluster has each event once. It is lost if that node ends in that very moment.

use std::{sync::Arc, time::Duration};

use kv_core::{
    level::Level,
    node::{Role, ShardStatus},
    shard_map::{ShardMap, Standing},
    types::META_SHARD,
    users::{AuditEvent, UserStoreCommand},
};
use tokio::time::sleep;

use crate::{admin::membership, shared::Shared, support::clock, telemetry::audit::Line};

/// Stands for the address of the caller.
const FROM: &str = "cluster";
/// Pause between two looks at whether a recovered meta shard serves.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Records events for as long as the node runs.
pub(crate) async fn record(shared: Arc<Shared>) {
    let mut maps = shared.view.subscribe();
    let Ok(Some(mut before)) = maps.wait_for(Option::is_some).await.map(|map| map.clone()) else { return };
    let mut awaits_recovery = shared.peering.starts.cluster_incarnation().number > 0;
    loop {
        if awaits_recovery && is_just_recovered(before.map(), &shared) {
            awaits_recovery = false;
            record_recovery(&shared, before.map()).await;
        }
        if maps.changed().await.is_err() {
            return;
        }
        let Some(map) = maps.borrow_and_update().clone() else { continue };
        let events = events(before.map(), map.map());
        if !events.is_empty() && leads_meta_shard(&shared).await {
            for what in events {
                record_one(&shared, map.map(), &what).await;
            }
        }
        before = map;
    }
}

/// Whether this node leads the meta shard.
async fn leads_meta_shard(shared: &Shared) -> bool {
    let is_led = |shard: &ShardStatus| shard.shard == META_SHARD && shard.role == Role::Leader;
    shared.inbox.report(&shared.stop).await.is_ok_and(|report| report.shards().iter().any(is_led))
}

/// The events between two maps. The user store keeps each text once, so those that can happen again name the map's version.
fn events(before: &ShardMap, map: &ShardMap) -> Vec<String> {
    let mut events = Vec::new();
    for now in &map.nodes {
        let id = now.node;
        let zone = &now.zone;
        let weight = now.weight;
        let version = map.version;

        let Some(known) = before.node(id) else {
            events.push(format!("node {id} joins at {:?}, in zone {zone:?}, with weight {weight}", now.peer_address));
            let replaced = before.nodes.iter().filter(|old| old.peer_address == now.peer_address);
            events.extend(replaced.map(|old| format!("node {id} takes the address of node {}", old.node)));
            continue;
        };

        match (before.members.standing(id), map.members.standing(id)) {
            (Standing::Dead, Standing::Dead) => {}
            (_, Standing::Dead) => events.push(format!("node {id} is declared dead (map {version})")),
            (Standing::Dead, standing) if standing.takes_replicas() => {
                events.push(format!("node {id} is back (map {version})"));
            }
            _ => {}
        }

        if (&known.zone, known.weight) != (zone, weight) {
            events.push(format!("node {id} is now in zone {zone:?}, with weight {weight} (map {version})"));
        }
    }
    events
}

/// Whether the map is as a recovery leaves it, with the meta shard here: that has one replica, and no node has its share.
fn is_just_recovered(map: &ShardMap, shared: &Shared) -> bool {
    map.row(META_SHARD).is_some_and(|row| row.nodes() == [shared.identity.node()])
        && map.nodes.iter().all(|node| map.members.standing(node.node) != Standing::Active)
}

async fn record_recovery(shared: &Arc<Shared>, map: &ShardMap) {
    let what = format!("the cluster goes on after {}", shared.peering.starts.cluster_incarnation());
    loop {
        match shared.inbox.report(&shared.stop).await.ok().and_then(|report| report.user_store) {
            Some(store) if store.has(&what) => return,
            Some(_) => return record_one(shared, map, &what).await,
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn record_one(shared: &Arc<Shared>, map: &ShardMap, what: &str) {
    let line = Line::new("", None, what);
    let seconds = clock::seconds();
    let node = shared.identity.node();
    let event = AuditEvent { seconds, node, user: String::new(), from: FROM.to_owned(), what: line.what.clone() };
    shared.security.audit.begin(line).end(None);
    if map.members.level >= Level::CLUSTER_EVENTS
        && let Err(error) = membership::apply_to_user_store(shared, UserStoreCommand::Event(event), true, false).await
    {
        tracing::warn!(%error, what, "`kv audit` may lack an event");
    }
}
