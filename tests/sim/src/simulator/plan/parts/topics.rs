//! Plans for runs that focus on topics. Half of the ordinary seeds with a [data workload](super::data) also have a
//! topic, at a lower message rate.

use crate::simulator::plan::{Data, Plan};

impl Plan {
    /// Turns the simulation plan into a short run with a busy topic. It injects the same faults as either a run that
    /// focuses on transactions or one that focuses on backups.
    pub fn focus_on_topics(&mut self) {
        let mut rng = self.stream("aimed at topics");
        if rng.u32(..3) == 0 {
            self.focus_on_backups()
        } else {
            self.focus_on_transactions()
        }
        self.data = Data {
            operations_per_second: 5,
            watches: 2,
            ttl_millis_max: [300, 3_000][rng.usize(..2)],
            partitions: rng.u32(1..=2),
            publish_millis: [100, 400][rng.usize(..2)],
            ..self.data
        };
        self.draw_forger();

        // Raise the feature level while the topic is in use.
        if rng.u32(..3) == 0 {
            self.members.older = rng.u64(1..=self.nodes);
            self.members.upgrades = 6.0 + 30.0 * rng.f64();
        }
    }
}
