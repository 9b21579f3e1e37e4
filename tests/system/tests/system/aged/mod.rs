//! Follows the manual's runbooks on [aged](kv_tests::harness::age) clusters of real processes, with the manual's own
//! commands.
//!
//! After each runbook, all nodes must become ready without any write, and all keys must be intact. A write would hide
//! faults that only affect idle shards. Aging takes a few seconds, so each test runs several related runbooks on one
//! cluster, and ages it again where an earlier runbook has filled its logs.

mod backups;
mod members;
mod recoveries;
mod restarts;
mod security;
mod site;
