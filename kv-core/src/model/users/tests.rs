use super::*;
use crate::model::codec::Reader;

fn token(number: u8) -> Credential {
    Credential::Token(TokenHash([number; 32]))
}

fn user(number: u8, name: &str, permissions: Rights) -> User {
    User::new(UserId(number.into()), name, permissions, TokenHash([number; 32]))
}

fn writes(prefix: &'static str) -> Rights {
    Rights { write: vec![prefix.into()], ..Rights::default() }
}

/// Applies `change` at Unix time 100, as the user whose test token is numbered `by`. Also checks that the command and
/// the resulting table survive an encoding round trip, and that a rejected change leaves the store unmodified.
fn change(user_store: &mut UserStore, by: u8, change: UserChange) -> Result<(), UserChangeError> {
    let command =
        UserStoreCommand::Record(token(by), AuditEvent { seconds: 100, ..AuditEvent::default() }, Some(change));
    assert_eq!(UserStoreCommand::decode(&mut Reader::new(command.encode().into())).as_ref(), Ok(&command));
    let before = user_store.clone();
    user_store.apply(&command).inspect_err(|_| assert_eq!(*user_store, before))?;
    assert_eq!(Users::decode(user_store.users.encode().into()).as_ref(), Ok(&*user_store.users));
    Ok(())
}

/// Returns a store with authentication enabled and two users: `admin` with token 1, and `app` with token 2.
fn user_store() -> UserStore {
    let mut user_store = UserStore::default();
    for added in [user(2, "app", writes("a/")), user(3, "intruder", Rights::all()), user(4, "admin", Rights::all())] {
        change(&mut user_store, 0, UserChange::Add(added)).unwrap();
    }
    change(&mut user_store, 0, UserChange::Enable(user(1, "admin", Rights::all()), vec!["app".into()])).unwrap();
    user_store
}

fn known(user_store: &UserStore, seconds: u64) -> Vec<u8> {
    (0..10).filter(|number| user_store.users.identify(&token(*number), seconds).is_some()).collect()
}

#[test]
fn a_permission_covers_only_its_prefix() {
    let permissions = Rights { read: vec!["r/".into()], admin: true, ..writes("w/") };
    for (key, expected) in [("w/", [true; 2]), ("r/1", [true, false]), ("w", [false; 2]), ("{w/}", [false; 2])] {
        assert_eq!(
            [Need::Read(key.as_bytes()), Need::Write(key.as_bytes())].map(|need| permissions.allow(need)),
            expected
        );
    }
    assert!(Rights::all().include(&permissions));
    assert!(permissions.include(&writes("w/1")));
    assert!(!permissions.include(&writes("r/")));
    assert!(!permissions.include(&writes("w")));
    assert!(!writes("").include(&permissions));
    assert_eq!(writes("\x1b[2J\n").to_string(), r#"write "\u{1b}[2J\n""#);
}

#[test]
fn enabling_auth_keeps_only_listed_users_and_only_an_admin_changes_them() {
    let mut user_store = user_store();
    assert_eq!(known(&user_store, 0), [1, 2]);

    for nobody in
        [Credential::None, Credential::Certificate(String::new()), Credential::Forwarded(UserId::NOBODY), token(2)]
    {
        assert_eq!(user_store.apply(&UserStoreCommand::Read(nobody, 0)), Err(UserChangeError::NoAdministrator));
    }

    for (by, wanted, refused) in [
        (3, UserChange::Revoke("app".into()), UserChangeError::NoAdministrator),
        (1, UserChange::Revoke("admin".into()), UserChangeError::LastAdministrator),
        (1, UserChange::SetPermissions("admin".into(), writes("")), UserChangeError::LastAdministrator),
        (1, UserChange::SetPermissions("app".into(), Rights::default()), UserChangeError::InvalidPermissions),
        (1, UserChange::Limit("ap".into(), [None, Some(1), None]), UserChangeError::NoUser),
        (1, UserChange::Add(user(5, "", writes("a"))), UserChangeError::Name),
        (1, UserChange::Add(user(5, "app", writes("a"))), UserChangeError::Exists),
        (1, UserChange::Enable(user(5, "other", Rights::all()), Vec::new()), UserChangeError::AlreadyEnabled),
    ] {
        assert_eq!(change(&mut user_store, by, wanted), Err(refused));
    }

    change(&mut user_store, 0, UserChange::NewAdministrator(user(6, "admin", Rights::all()))).unwrap();
    assert_eq!(known(&user_store, 0), [2, 6]);
}

#[test]
fn an_old_token_is_valid_until_the_overlap_ends() {
    let mut user_store = user_store();
    change(&mut user_store, 1, UserChange::Rotate("app".into(), TokenHash([7; 32]), 50)).unwrap();
    assert_eq!([known(&user_store, 149), known(&user_store, 150)], [vec![1, 2, 7], vec![1, 7]]);
    let again = |number| change(&mut user_store, 1, UserChange::Rotate("app".into(), TokenHash([number; 32]), 90));
    assert_eq!([3, 4, 5, 6].map(again), [Ok(()), Ok(()), Ok(()), Err(UserChangeError::TooManyOldTokens)]);
    assert_eq!([known(&user_store, 149), known(&user_store, 150)], [vec![1, 2, 3, 4, 5, 7], vec![1, 3, 4, 5, 7]]);
    change(&mut user_store, 1, UserChange::Rotate("app".into(), TokenHash([8; 32]), 0)).unwrap();
    assert_eq!(known(&user_store, 0), [1, 8]);
}

#[test]
fn a_deleted_old_token_is_invalid_at_any_time_and_deleting_it_again_changes_nothing() {
    let mut user_store = user_store();
    for number in [7, 8] {
        change(&mut user_store, 1, UserChange::Rotate("app".into(), TokenHash([number; 32]), 50)).unwrap();
    }
    let version = user_store.users.version();

    let command = UserStoreCommand::DeleteOldTokens(vec![TokenHash([2; 32]), TokenHash([8; 32])]);
    assert_eq!(command.encode(), [&[5, 2][..], &[2; 32], &[8; 32]].concat());
    assert_eq!(UserStoreCommand::decode(&mut Reader::new(command.encode().into())).as_ref(), Ok(&command));
    for _ in 0..2 {
        user_store.apply(&command).unwrap();
        assert_eq!(known(&user_store, 0), [1, 7, 8]);
        assert_eq!(user_store.users.version(), version + 1);
    }
}

#[test]
fn a_new_prefix_ends_in_a_separator_or_is_listed_as_unterminated() {
    for prefix in ["", "a/", "a.", "a:", "key-", "a\0", "listed"] {
        assert_eq!(check_new_prefix(prefix.as_bytes(), &["listed"]), Ok(()));
    }
    for prefix in [&b"tenant1"[..], b"a/b", "zoé".as_bytes(), b"\xffa", b"listed1"] {
        assert!(check_new_prefix(prefix, &["listed"]).is_err(), "{prefix:?}");
    }
}

#[test]
fn the_table_and_the_audit_log_stay_within_their_limits() {
    let mut user_store = user_store();
    let long = Rights { read: vec![vec![0; 4_096].into(); PREFIXES_MAX], ..Rights::default() };
    change(&mut user_store, 1, UserChange::Add(user(5, "one", long.clone()))).unwrap();
    assert_eq!(change(&mut user_store, 1, UserChange::Add(user(6, "two", long))), Err(UserChangeError::Full));
    for attempt in 0..2 * AUDIT_EVENTS_MAX {
        let audit_event = AuditEvent { what: format!("event {}", attempt / 2), ..AuditEvent::default() };
        user_store.apply(&UserStoreCommand::Record(token(1), audit_event, None)).unwrap();
    }
    assert_eq!((user_store.events.len(), user_store.events.keys().next()), (AUDIT_EVENTS_MAX, Some(&6)));
}

#[test]
fn the_format_is_stable() {
    let users = Users::default().after(&UserChange::NewAdministrator(user(9, "a", Rights::all())), 0).unwrap();
    let expected = [&[1, 1, 1, 1, 9, 0, 0, 0, 0, 0, 0, 0, 1, b'a', 0, 1, 0, 0, 1][..], &[0; 12], &[9; 32], &[0]];
    assert_eq!(users.encode(), expected.concat());
    let audit_event =
        AuditEvent { seconds: 5, user: "u".into(), from: "f".into(), what: "w".into(), ..AuditEvent::default() };
    let command = UserStoreCommand::Record(
        Credential::Certificate("c".into()),
        audit_event,
        Some(UserChange::Revoke("r".into())),
    );
    assert_eq!(command.encode(), b"\x02\x02\x01c\x05\0\x01u\x01f\x01w\x01\x04\x01r");
}
