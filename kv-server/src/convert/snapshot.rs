//! Converts snapshot requests to and from the wire format.

use kv_core::{
    error::Error,
    io::SnapshotRequest,
    types::{Key, UserId},
};
use kv_proto::{
    convert::{
        page_request_from_wire, range_from_wire, snapshot_close_to_wire, snapshot_get_to_wire,
        snapshot_give_way_to_wire, snapshot_open_to_wire, snapshot_page_to_wire, snapshot_renew_to_wire,
    },
    v1::{self, snapshot_request::Action},
};

/// Decodes a request to open, read, renew or close a read snapshot. The calling user is not known at this point, so the
/// user id is set to `UserId::NOBODY`.
pub(super) fn snapshot_request_from_wire(request: v1::SnapshotRequest) -> Result<SnapshotRequest, Error> {
    let v1::SnapshotRequest { id, action } = request;
    match action {
        Some(Action::Open(_)) if !id.is_empty() => {
            Err(Error::invalid("`open` creates a new snapshot; leave the id out"))
        }
        Some(Action::Open(range)) => Ok(SnapshotRequest::Open(range_from_wire(Some(range))?, UserId::NOBODY)),
        Some(Action::Renew(true)) => Ok(SnapshotRequest::Renew(id.parse()?)),
        Some(Action::GiveWay(true)) => Ok(SnapshotRequest::RenewEvictable(id.parse()?, UserId::NOBODY)),
        Some(Action::Close(true)) => Ok(SnapshotRequest::Close(id.parse()?, UserId::NOBODY)),
        Some(Action::Get(key)) => Ok(SnapshotRequest::Get(id.parse()?, Key::new(key)?)),
        Some(Action::Page(page)) if page.consistency != 0 || page.age_ms_max != 0 => Err(Error::invalid(
            "a snapshot's page is read at the snapshot's point in time; leave consistency and age_ms_max out",
        )),
        Some(Action::Page(page)) => Ok(SnapshotRequest::Page(id.parse()?, page_request_from_wire(page)?)),
        Some(Action::Renew(false) | Action::GiveWay(false) | Action::Close(false)) | None => {
            Err(Error::invalid("the snapshot request has no action; set open, renew, close or get"))
        }
    }
}

/// Encodes a snapshot request for forwarding to another node. The user id is sent separately.
pub(crate) fn snapshot_request_to_wire(request: &SnapshotRequest) -> v1::op::Operation {
    match request {
        SnapshotRequest::Open(range, _) => snapshot_open_to_wire(range),
        SnapshotRequest::Renew(id) => snapshot_renew_to_wire(*id),
        SnapshotRequest::RenewEvictable(id, _) => snapshot_give_way_to_wire(*id),
        SnapshotRequest::Close(id, _) => snapshot_close_to_wire(*id),
        SnapshotRequest::Get(id, key) => snapshot_get_to_wire(*id, key),
        SnapshotRequest::Page(id, page) => snapshot_page_to_wire(*id, page),
    }
}
