//! Runs the whole cluster past a crash at a random disk step. The scenario runs to its end, faults stop, and all
//! properties of an ordinary run must hold.

use fastrand::Rng;

use super::recording::Recording;
use crate::simulator::{report::trace::Trace, world::World};

/// Replays the recorded scenario `times` times, each time cutting the recorded machine's power at a random disk
/// operation and letting the cluster continue. Successive runs crash in successive phases of the recording. Increments
/// `count` for each successful run.
///
/// # Errors
/// Returns the first property violation, along with the number of the disk operation at which the crash happened.
pub(super) fn continue_after_crashes(recording: &Recording, times: u64, count: &mut u64) -> Result<(), String> {
    let mut rng = Rng::with_seed(recording.plan.seed);
    for (_, part) in (0..times).zip(recording.parts.iter().cycle()) {
        let step = rng.usize(part.steps.clone()) as u64;
        let mut world = World::new(recording.plan.clone(), Trace::new(None));
        world.machines[recording.kind.node()].disk.power_off_at(step);
        recording.kind.play(&mut world);
        let (report, _) = world.end();
        if let Some(violation) = report.failure {
            return Err(format!("the power goes at step {step}, and the cluster goes on: {violation}"));
        }
        *count += 1;
    }
    Ok(())
}
