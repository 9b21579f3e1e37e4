//! Backs up a running cluster to a directory or an object store, and restores those backups. Requires the `backup`
//! feature.
//!
//! A backup contains every sync write that was acknowledged before the backup started, and never contains a partial
//! transaction. The calling process fetches the files from the nodes, and is the only process that accesses the store.
//!
//! ```no_run
//! # async fn example(old: kv_client::Client, new: kv_client::Client) -> kv_client::backup::Result<()> {
//! use kv_client::backup::{At, BackupOptions, Store, StoreOptions};
//!
//! let store = Store::create("s3://backups/kv", StoreOptions::default()).await?;
//! store.back_up(&old, &BackupOptions::default()).await?;
//!
//! let backup = store.find(&At::Newest).await?;
//! store.pin(&backup).await?;
//! store.verify(&backup).await?.restore(&new).await?;
//! # Ok(())
//! # }
//! ```

mod cut;
mod entries;
mod error;
mod live_restore;
mod pacing;
mod restore;
mod round;
mod store;
mod take;
mod tracker;
mod undo;
mod verify;

use std::time::Duration;

pub use self::{
    error::{Error, Result},
    live_restore::{Plan, Preview, Restored, Selection},
    restore::{cancel_restore, check_restore},
    store::{
        JOBS_DEFAULT, Store, StoreOptions,
        listing::At,
        manifest::Backup,
        prune::Pruned,
        retention::Retention,
        window::{Window, WindowEnd},
    },
    take::{BYTES_PER_SECOND_DEFAULT, BackupOptions, Taken},
    tracker::{Progress, Tracker},
    undo::{ChangeKind, Undo, UndoReport, Verdict},
    verify::Verified,
};

/// Timeout for releasing the store's lock and the nodes' resources. If it elapses, both are released automatically
/// within a minute.
const CLEAN_UP_WAIT: Duration = Duration::from_secs(5);
