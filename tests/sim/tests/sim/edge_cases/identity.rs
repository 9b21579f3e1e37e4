//! Tests writing the identity file: the process is killed at each step and restarts, and then the power is lost.

use kv_core::{
    bootstrap::IdentityFile,
    types::{Incarnation, NodeId},
};
use kv_sim::disk::SimDisk;

fn identity(incarnation: u128) -> IdentityFile {
    IdentityFile { node: NodeId(1), incarnation: Incarnation(incarnation), lowest: None, record: None }
}

#[test]
fn an_identity_read_at_startup_survives_a_power_loss() {
    let load = |disk: &SimDisk| IdentityFile::load(&mut disk.files(), NodeId(1)).unwrap();
    for is_first in [true, false] {
        for steps in 0.. {
            let disk = SimDisk::new();
            if !is_first {
                identity(1).store(&mut disk.files()).unwrap();
            }
            disk.power_off_after(steps);
            let is_whole = identity(2).store(&mut disk.files()).is_ok();
            disk.kill();

            let seen = load(&disk);
            disk.crash_keeping(|| false, |_, _| false);
            assert_eq!(load(&disk), seen, "killed after {steps} steps");
            if is_whole {
                assert!(steps > 3);
                assert_eq!(seen, Some(identity(2)));
                break;
            }
        }
    }
}
