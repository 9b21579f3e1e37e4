//! This crate contains no code. Its manifest unifies the features of the dependencies that kv's binaries share, so that
//! they are the same in every build.
