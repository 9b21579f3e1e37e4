//! A peer's offer to send a checkpoint, and the validation that runs before any file is fetched.

use super::Phase;
use crate::{
    checkpoint::job::{MANIFEST_FILES_MAX, Manifest},
    model::{shard_map::CheckedMap, types::NodeId},
    replica::consensus::{
        Consensus,
        validate::{self, INDEX_MAX, MessageAction},
    },
    turn::{io::MessageRefusal, message::RaftMessage},
};

/// Maximum length in bytes of a file name in a checkpoint offer.
const NAME_BYTES_MAX: usize = 64;

/// A peer's offer to send a checkpoint, which is the first message of a Raft snapshot transfer.
pub(crate) struct Offer {
    pub(crate) from: NodeId,
    pub(crate) stream: u64,
    pub(crate) manifest: Manifest,
    /// The Raft snapshot message, or `None` if the offer is a response to this replica's own request for a checkpoint.
    pub(crate) message: Option<Box<RaftMessage>>,
}

impl Offer {
    /// Validates the offer, and decides whether its files may be fetched.
    pub(super) fn check(&self, phase: &Phase, consensus: &Consensus, map: &CheckedMap) -> MessageAction {
        let Self { from, manifest, message, .. } = self;
        if manifest.files.is_empty() || manifest.files.len() > MANIFEST_FILES_MAX {
            return MessageAction::Refuse(MessageRefusal::OfferFileCount);
        }
        if manifest.index.0 > INDEX_MAX
            || !validate::accepts_term(consensus, manifest.term, map)
            || manifest.term.0 == 0
        {
            return MessageAction::Refuse(MessageRefusal::OutOfRange);
        }

        // The file names are used as paths in the staging directory.
        let is_plain = |name: &str| {
            !name.is_empty()
                && name.len() <= NAME_BYTES_MAX
                && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
        };
        if !manifest.files.iter().all(|file| is_plain(&file.name)) {
            return MessageAction::Refuse(MessageRefusal::OfferFileName);
        }

        let Some(message) = message else {
            if !matches!(phase, Phase::Stateless) {
                return MessageAction::Refuse(MessageRefusal::OfferNotRequested);
            }
            // Any peer may respond to a checkpoint request, so a mismatch doesn't show that this replica's log has
            // diverged from the group's. It only means that the checkpoint is unusable here.
            if validate::has_diverged(consensus, manifest.index, manifest.term) {
                return MessageAction::Refuse(MessageRefusal::OfferConflictsWithLog);
            }
            return MessageAction::Step;
        };

        // raft acts on the message, while the replica installs the files, so both must describe the same checkpoint.
        let mark = message.snapshot.as_ref();
        if !mark.is_some_and(|mark| mark.index == manifest.index && mark.term == manifest.term) {
            return MessageAction::Refuse(MessageRefusal::OfferMismatch);
        }
        if message.term < consensus.term() {
            return MessageAction::Refuse(MessageRefusal::OfferFromOldLeader);
        }
        validate::check_message(consensus, *from, message, map)
    }
}
