//! Everything made with a release still works: its data directories open completely, and a program that uses its whole
//! client API compiles and runs.

mod client_admin;
mod client_api;
mod client_data;
mod clusters;
mod data;
