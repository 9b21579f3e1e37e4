//! Tests a node whose stored user table was corrupted.

use super::*;
use crate::{
    model::users::{Rights, TokenHash, User, UserChange, Users},
    turn::message::PeerMessage,
};

#[test]
fn a_node_that_has_lost_its_users_takes_only_a_current_table() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let node = cluster.nodes.get_mut(&NodeId(1)).unwrap();
    node.user_sync = UserSync::new(Some(Users::locked().into()));
    let first = UserChange::NewAdministrator(User::new(UserId(1), "admin", Rights::all(), TokenHash([0; 32])));
    for is_current in [false, true] {
        let message = PeerMessage::UsersTell { users: Users::default().after(&first, 0).unwrap().into(), is_current };
        node.turn(node.environment.clock.now(), &mut vec![Input::Peer { from: NodeId(2), message }], &mut Vec::new());
        assert_eq!(node.users().unwrap().is_locked(), !is_current);
    }
}
