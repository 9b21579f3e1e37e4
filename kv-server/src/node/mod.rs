//! Runs the core's node: the [`event_loop`], the [`threads::log_thread`] and the [`threads::checkpoint_thread`],
//! preceded by the node's [`entry`] into the cluster.
//!
//! # Threads
//!
//! * `loop-ID` runs the event loop and all connections on a single-threaded runtime. Results from other threads arrive
//!   as events.
//! * Up to 64 threads named `reader` are spawned when lookups miss the page cache. They perform blocking disk reads on
//!   behalf of the event loop.
//! * `log-ID` writes and syncs the WAL.
//! * `checkpoint-ID` writes the checkpoint files and the key index. It also frees memtables whose records are in the
//!   index, so that the event loop doesn't have to.
//! * `log-next` only exists while it is zero-filling the next WAL segment.
//!
//! A node that is joining a cluster has no id yet, so its threads are named after node 0.
//!
//! Each member of a [`host`] has its own set of these threads. The binary has two more for the whole process, which
//! write to stdout and stderr. A third, `free-files`, only exists while it is freeing the blocks of deleted files.
//!
//! The WAL has its own thread even though waking that thread costs CPU. With the event loop syncing the WAL itself, a
//! put used about a third more CPU and throughput fell by a third: no requests were received during a sync, so turns
//! and syncs became smaller. Delaying turns or syncs to batch more requests did not help.
//!
//! # Copies of a value
//!
//! In user space, the leader copies a put's value six times: from the HTTP/2 frame to the message, to the Raft entry
//! (`command/encoding.rs` in the core), to the WAL block (`log/block.rs`), to one envelope for each of two followers,
//! and to its memtable record. A follower copies the value to the message, the WAL block and the record. A follower
//! copies entries of up to 4 KiB once more, so that a small value does not keep a large buffer alive
//! (`convert/raft.rs`). Each replica also copies entries of up to 32 KiB into its in-memory Raft log
//! (`log/entry_data.rs`). Raft itself shares data and copies nothing. With three replicas, this adds up to 12 to 17
//! copies. The kernel adds another eight, for sockets and page caches.
//!
//! A checkpoint copies the value into a block of its file. A get copies it out of the memtable or the key index, and
//! again into the response message. The first copy is avoided if the value is in the memtable and takes more than 4 KiB
//! together with its revision.

pub(crate) mod entry;
pub(crate) mod event_loop;
pub(crate) mod host;
mod last_run;
mod loop_thread;
mod run_history;
pub(crate) mod running;
pub(crate) mod server;
pub(crate) mod tasks;
pub(crate) mod threads;
