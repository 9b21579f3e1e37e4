//! Runs the core's node: the [`event_loop`], the [`log_thread`], the [`checkpoint_thread`], and before these the
//! [`entry`] into the cluster.
//!
//! # Threads
//!
//! * `loop-ID` runs the event loop with all connections, on a single-threaded runtime. The results of other threads
//!   arrive as events.
//! * Up to 64 threads named `reader` start once lookups miss the page cache, and wait for the disk in the loop's place.
//! * `log-ID` writes and syncs the log.
//! * `checkpoint-ID` writes the checkpoint files and the key index. It also frees tables whose records are in the
//!   index, so that no turn has to.
//! * `log-next` exists while it writes the zeros of the log's next segment.
//!
//! A node that joins a cluster has no id before that, and its threads are named after node 0.
//!
//! Each member of a [`host`] has all of these. The program has two more for the whole process, which write stdout and stderr.
//! A third, `free-files`, exists while it frees the blocks of removed files.
//!
//! The log has its own thread although waking it costs CPU. When the event loop synced the log itself, a put took about
//! a third more CPU, and throughput fell by a third: nobody received requests during a sync, so turns and syncs became
//! smaller. Delaying turns or syncs to collect more requests gained nothing.
//!
//! # Copies of a value
//!
//! In the memory of the processes, the leader copies the value of a put six times: from the HTTP/2 frame to the
//! message, to the log entry (`command.rs` of the core), to the block of the log (`log/block.rs`), to one envelope for
//! each of two followers, and to its record in the table. A follower copies it to the message, the block and the
//! record, and up to 4 KiB once more, so that a small value does not keep a large buffer in memory (`convert/mod.rs`).
//! Each replica copies entries of up to 32 KiB to the memory of its log (`log/entry_data.rs`). Raft shares its data and
//! copies nothing. Together these are 12 to 17 copies for three replicas. The kernel adds eight, for sockets and page
//! caches.
//!
//! A checkpoint copies the value to the block of its file. A get copies it out of the table or the
//! key index, and again to the message of the response. The first copy is not needed if the value is in the table and
//! takes more than 4 KiB with its revision.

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
