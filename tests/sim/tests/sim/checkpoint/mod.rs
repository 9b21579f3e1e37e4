//! Tests checkpoints on a disk that loses, tears and corrupts data, and with a key index that is lost, wrong or
//! failing.
//!
//! A [`history::History`] holds the expected state at each checkpoint, and a [`bench::Bench`] runs a worker that writes
//! and loads the checkpoints. Whatever faults occur, the loaded state must match some checkpoint record for record, and
//! must not be older than the last checkpoint that was reported as durable.

mod backup_reads;
mod bench;
mod catch_ups;
mod compaction_headroom;
mod compactions;
mod compression;
mod corruption;
mod crashes;
mod dropped;
mod full_disks;
mod history;
mod install;
mod large_values;
mod levels;
mod offers;
mod offline;
mod rounds;
mod scrub;
mod split_copy;
mod starts;
mod states;
mod tombstones;
mod work;
