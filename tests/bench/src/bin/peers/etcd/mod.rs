//! The subset of etcd's gRPC API that the benchmarks use: `kv.proto` and the code generated from it.

#[allow(clippy::all, clippy::pedantic, missing_docs, unreachable_pub, unused_qualifications, dead_code)]
pub(crate) mod wire {
    include!("generated.rs");
}
