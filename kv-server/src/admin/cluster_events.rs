//! Audits membership changes that no user requested: joins, nodes that are declared dead or come back, zone and weight
//! changes, and cluster recoveries.
//!
//! An event is recorded by the node that leads the meta shard when the change appears in its shard map. That node
//! writes it to its own audit log and to the meta shard, so the cluster records each event once. The event is lost if
//! that node exits at exactly that moment.

use std::{sync::Arc, time::Duration};

use kv_core::{
    node::{Role, ShardStatus},
    shard_map::{ShardMap, Standing},
    types::META_SHARD,
    users::{AuditEvent, UserStoreCommand},
};
use tokio::time::sleep;

use crate::{admin::membership, shared::Shared, support::clock, telemetry::audit::Line};

/// Placeholder for the caller's address in audit events that the cluster itself caused.
const FROM: &str = "cluster";
/// Interval for checking whether the meta shard is serving again after a cluster recovery.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the shard map and records membership events in the audit log for as long as the node runs.
pub(crate) async fn record(shared: Arc<Shared>) {
    let mut maps = shared.view.subscribe();
    let Ok(Some(mut before)) = maps.wait_for(Option::is_some).await.map(|map| map.clone()) else { return };
    let mut awaits_recovery = shared.peering.starts.cluster_incarnation().number > 0;
    loop {
        if awaits_recovery && is_just_recovered(before.map(), &shared) {
            awaits_recovery = false;
            record_recovery(&shared).await;
        }
        if maps.changed().await.is_err() {
            return;
        }
        let Some(map) = maps.borrow_and_update().clone() else { continue };
        let events = events(before.map(), map.map());
        if !events.is_empty() && leads_meta_shard(&shared).await {
            for what in events {
                record_one(&shared, &what).await;
            }
        }
        before = map;
    }
}

/// Returns whether this node is the leader of the meta shard.
async fn leads_meta_shard(shared: &Shared) -> bool {
    let is_led = |shard: &ShardStatus| shard.shard == META_SHARD && shard.role == Role::Leader;
    shared.inbox.report(&shared.stop).await.is_ok_and(|report| report.shards().iter().any(is_led))
}

/// Returns an audit log description of each membership change between two shard maps. Audit events are deduplicated by
/// their text, so a change that can happen repeatedly includes the map version in its description.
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

/// Checks whether the shard map was just produced by a cluster recovery that placed the meta shard on this node. This
/// is the case if the meta shard's only replica is on this node and no node is `Active` yet.
fn is_just_recovered(map: &ShardMap, shared: &Shared) -> bool {
    map.row(META_SHARD).is_some_and(|row| row.nodes() == [shared.identity.node()])
        && map.nodes.iter().all(|node| map.members.standing(node.node) != Standing::Active)
}

async fn record_recovery(shared: &Arc<Shared>) {
    let what = format!("the cluster goes on after {}", shared.peering.starts.cluster_incarnation());
    loop {
        match shared.inbox.report(&shared.stop).await.ok().and_then(|report| report.user_store) {
            Some(store) if store.has(&what) => return,
            Some(_) => return record_one(shared, &what).await,
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn record_one(shared: &Arc<Shared>, what: &str) {
    let line = Line::new("", None, what);
    let seconds = clock::seconds();
    let node = shared.identity.node();
    let event = AuditEvent { seconds, node, user: String::new(), from: FROM.to_owned(), what: line.what.clone() };
    shared.security.audit.begin(line).end(None);
    if let Err(error) = membership::apply_to_user_store(shared, UserStoreCommand::Event(event), true, false).await {
        tracing::warn!(%error, what, "`kv audit` may be missing an event");
    }
}
