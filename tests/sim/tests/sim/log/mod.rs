//! The log on a disk that tears, rots and loses data: either the log returns every synced batch, or it is refused.
//!
//! There is one known gap, which `corruption::whole_sectors_lost_at_the_very_end_look_torn` shows.

// Everything here runs only in tests, helpers included.

mod corruption;
mod crashes;
mod full_disk;
mod memory;
mod model;
mod recycling;
mod sample;
