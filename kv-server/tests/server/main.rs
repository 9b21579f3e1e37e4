//! Black-box tests of the server. They share one test binary, because each binary takes seconds to link.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod attackers;
mod bursts;
mod client_data;
mod closed;
mod cluster;
mod command_line;
mod connections;
mod data;
mod doctor;
mod durability;
mod failed_calls;
mod fan_out;
mod frames;
mod growth;
mod hosts;
mod http;
mod lost_files;
mod members;
mod memory;
mod metrics;
mod networks;
mod nodes;
mod paused_clients;
mod recovery;
mod recovery_files;
mod services;
mod slow_nodes;
mod sockets;
mod stopping;
mod support;
mod tls;
mod unread_responses;
mod zones;
