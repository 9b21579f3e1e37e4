//! The log on a disk that tears, rots and loses data: either the log returns every synced batch, or it is refused.
//!
//! There is one known gap, which `damage::whole_sectors_lost_at_the_very_end_look_torn` shows.

// Everything here runs only in tests, helpers included.

mod crashes;
mod damage;
mod full_disk;
mod memory;
mod model;
mod recycling;
mod sample;
