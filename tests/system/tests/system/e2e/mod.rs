//! Whole clusters as users have them: real servers on loopback sockets and real files, in this process.
//!
//! No test sleeps for a fixed time. Each waits for a condition, with a deadline that only a broken build reaches.

mod advice;
mod any_node;
mod backups;
mod bad_frames;
mod bad_requests;
mod faults;
mod founding;
mod leaders;
mod operations;
mod peers;
mod python;
mod raw;
mod single_calls;
mod start;
mod support;
mod torment;
