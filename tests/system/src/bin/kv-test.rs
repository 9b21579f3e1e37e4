//! `kv-test`, the fault testing tool for users of kv. It is implemented in [`kv_tests::program`].

fn main() -> std::process::ExitCode {
    kv_tests::program::main(None)
}
