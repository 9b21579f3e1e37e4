//! `kv-test chaos` under its released name.

fn main() -> std::process::ExitCode {
    kv_tests::program::main(Some("chaos"))
}
