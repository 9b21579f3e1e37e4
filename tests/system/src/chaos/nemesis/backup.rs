//! A nemesis that takes a backup while other faults are active, restores it to a new five-node cluster, and checks the
//! restored data.
//!
//! *Limitations:* this doesn't destroy the original cluster, whose history is still being recorded, or inject faults
//! into the new nodes.

use std::time::Duration;

use kv_client::backup::{Error, Store, StoreOptions};

use crate::{
    chaos::world::{World, changes},
    harness::LocalCluster,
    workloads::drill::Drill,
};

/// Delay after each backup and restore test, because the five extra nodes that it starts put a heavy load on a small
/// machine.
const PAUSE: Duration = Duration::from_secs(10);

/// Takes a backup, restores it to a new cluster and checks the data. Returns whether a restore was attempted. While
/// other faults are active, a backup may fail, but must never be incorrect.
pub(super) async fn drill(world: &World) -> Result<bool, String> {
    let (server, directory, has_older) = {
        let cluster = world.cluster.borrow();
        (cluster.setup().server.clone(), cluster.setup().directory.clone(), cluster.setup().older.is_some())
    };
    if changes::layout_if_changeable(world).await.is_none() {
        return Ok(false);
    }

    let store = Store::create(&directory.join("backups").to_string_lossy(), StoreOptions::default()).await;
    let store = store.map_err(|error| error.to_string())?;
    let alone = world.sole_fault().await;
    let from = world.recorder.micros();
    let drill = match Drill::back_up(&world.client, &store, &format!("drill/{from}/")).await {
        Ok(drill) => drill,
        Err(Error::Cluster(error)) => {
            if alone.still_holds(world) && !has_older {
                world.record_violation(format!("a backup of a whole cluster failed: {error}"));
            }
            world.hold(PAUSE).await;
            return Ok(false);
        }
        Err(error) => return Err(error.to_string()),
    };
    let until = Some(world.recorder.micros());

    let data = tempfile::tempdir_in(&directory).map_err(|error| error.to_string())?;
    let new = LocalCluster::start(&server, data.path(), 5, &["--shards", "5"]).await?;
    match drill.restore(&new.client(Duration::from_mins(1)).await?, &store).await {
        Ok(count) => world.record_until("backup", from, until, &[], format!("{count} transactions are restored")),
        Err(error) => world.record_violation(format!("the drill with backup {} failed: {error}", drill.backup.id)),
    }

    drop(new);
    world.hold(PAUSE).await;
    Ok(true)
}
