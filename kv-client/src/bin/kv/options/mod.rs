//! Options that several commands take, and the parsers of their values.

pub(crate) mod typed;
