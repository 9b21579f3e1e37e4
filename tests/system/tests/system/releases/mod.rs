//! Checks that the data directories and backups of every release still open with all their data.

mod backups;
mod bounds;
mod clusters;
mod compression;
mod data;
mod hosts;
mod pages;
mod tickets;
mod timers;
mod topics_and_blobs;
