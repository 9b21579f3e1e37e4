//! Admission tests that don't need a replica.

use super::*;
use crate::model::types::{Revision, Sequence, SessionId, UserId};

#[test]
fn a_write_that_cannot_be_async_defaults_to_sync() {
    use Durability::{Async, Sync};
    let plain = Write {
        key: Key::new("a").expect("it is short"),
        action: Action::Delete,
        condition: Condition::Always,
        return_previous: false,
        session: None,
    };
    let stamp = crate::model::command::SessionStamp {
        session: SessionId(1),
        sequence: Sequence(1),
        floor: Sequence(1),
        user: UserId::NOBODY,
    };
    let in_session = Write { session: Some(stamp), ..plain.clone() };
    let others = [
        Write { condition: Condition::Absent, ..plain.clone() },
        Write { condition: Condition::RevisionIs(Revision(1)), ..in_session.clone() },
        Write { return_previous: true, ..plain.clone() },
    ];

    for write in [plain, in_session] {
        assert_eq!(durability_of(&write, None, Async), Async);
        assert_eq!(durability_of(&write, Some(Sync), Async), Sync);
    }

    for write in others {
        assert_eq!(durability_of(&write, None, Async), Sync);
        // An explicit choice by the client is kept, so that admission can reject the write.
        assert_eq!(durability_of(&write, Some(Async), Sync), Async);
    }
}
