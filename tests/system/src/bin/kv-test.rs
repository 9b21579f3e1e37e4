//! `kv-test`: fault tests for users of kv. [`kv_tests::program`] has its code.

fn main() -> std::process::ExitCode {
    kv_tests::program::main(None)
}
