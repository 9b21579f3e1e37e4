//! End-to-end tests of complete clusters: real servers running in this process, with loopback sockets and real files.
//!
//! No test sleeps for a fixed time. Each waits for a condition, with a timeout that only a broken build should hit.

mod advice;
mod any_node;
mod backups;
mod bad_frames;
mod bad_requests;
mod bootstrap;
mod fault_injection;
mod faults;
mod leaders;
mod operations;
mod peers;
mod python;
mod raw;
mod single_calls;
mod start;
mod support;
