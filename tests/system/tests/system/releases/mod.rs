//! Backward compatibility tests. Each release's data directories and backups must still open with all their data, and a
//! program that uses the release's entire client API must still compile and run.

mod backups;
mod client_admin;
mod client_api;
mod client_close;
mod client_data;
mod client_jobs;
mod client_messaging;
mod client_operations;
mod client_snapshots;
mod client_undo;
mod clusters;
mod compression;
mod data;
mod hosts;
mod pages;
mod tickets;
mod timers;
mod topics_and_blobs;
