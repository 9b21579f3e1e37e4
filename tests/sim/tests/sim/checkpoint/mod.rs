//! Checkpoints on a disk that loses, tears and rots data, and with a key index that is lost, wrong, or fails.
//!
//! A [`history::History`] has the state at each checkpoint, and a [`bench::Bench`] has a worker that writes and loads
//! them. Whatever happens in between, the loaded state must equal that of some checkpoint, record by record, and not be
//! older than the last one that was reported as durable.

mod backup_reads;
mod bench;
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
mod rounds;
mod scrub;
mod split_copy;
mod starts;
mod states;
mod work;
