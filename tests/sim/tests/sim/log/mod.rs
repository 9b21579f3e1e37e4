//! Tests the WAL on a disk that tears, corrupts and loses data. Recovery must either return every synced batch or fail.
//!
//! There is one known gap, which `corruption::whole_sectors_lost_at_the_very_end_look_torn` demonstrates.

// Everything in this module is test code, including the helpers.

mod copies;
mod corruption;
mod crashes;
mod full_disk;
mod memory;
mod model;
mod recycling;
mod sample;
