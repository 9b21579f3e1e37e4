//! Checkers for shard invariants: for example, each range of the ring has one owner, and moves and splits finish.

pub mod base_sent_once;
pub mod hosts_apart;
pub mod leaders_placed;
pub mod map_is_state;
pub mod moves_end;
pub mod nothing_left_over;
pub mod one_owner;
pub mod repair_rate;
pub mod settings_hold;
pub mod splits_bounded;
