//! Backups of a running cluster in a directory or an object store, and their restore. It needs the feature `backup`.
//!
//! A backup has every sync write that was acknowledged before it began, and each transaction whole or not at all. This
//! process fetches the files from the nodes, and alone opens the store.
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

// `kv` compiles this module as a part of itself, so it reaches the client only through the paths of `kv_client`.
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

/// Time to free the store and the nodes. Both do that by themselves within a minute.
const CLEAN_UP_WAIT: Duration = Duration::from_secs(5);
