//! Checks the bounded increments and rejected writes in the fixtures of release 0.1.8 and later (see
//! `tests/system/releases/bounds`).

use kv_client::{Client, ErrorKind};

/// Hash tags of the fixture's two sets of counters. The release wrote the first set before a checkpoint, and the second
/// shortly before it was killed or took its last backups.
const TAGS: [&str; 2] = ["early", "late"];
/// Number of keys that the fixture's counters take.
pub(super) const COUNTERS: usize = 3 * TAGS.len();

/// Checks that each increment within its bounds was applied once, and that no rejected write was applied.
pub(super) async fn check_bounds(client: &Client) {
    for tag in TAGS {
        let stock = format!("{{{tag}}}stock");
        for (key, expected) in [
            (stock.clone(), Some("6")),
            (format!("{{{tag}}}sold"), Some("1")),
            (format!("{tag}/orders"), Some("1")),
            (format!("{{{tag}}}absent"), None),
        ] {
            let found = client.get(&key).await.unwrap().map(|entry| entry.value);
            assert_eq!(found, expected.map(Into::into), "{key}");
        }

        let oversold = client.increment(&stock, -7).at_least(0).await;
        assert_eq!(oversold.unwrap_err().kind(), ErrorKind::Conflict, "{stock}");
        assert_eq!(client.increment(&stock, -6).at_least(0).await.unwrap(), 0, "{stock}");
    }
}
