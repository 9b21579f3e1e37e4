//! The `check` binary, an alias for `kv-test check` that keeps the name it was released under.

fn main() -> std::process::ExitCode {
    kv_tests::program::main(Some("check"))
}
