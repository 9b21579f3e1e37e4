//! Has no code. Its manifest gives the crates that kv's programs share the same features in every build.
