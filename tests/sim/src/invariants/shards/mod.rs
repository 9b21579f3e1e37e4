//! Judges of shards: each arc has one owner, and moves and splits come to an end.

pub mod base_sent_once;
pub mod format_follows_level;
pub mod hosts_apart;
pub mod leaders_placed;
pub mod map_is_state;
pub mod moves_end;
pub mod nothing_left_over;
pub mod one_owner;
pub mod repair_rate;
pub mod settings_hold;
pub mod splits_bounded;
