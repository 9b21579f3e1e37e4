//! Determines whether an async write committed, from its token and the first log index of each term.
//!
//! Terms never decrease along a Raft log, so the list of first indexes gives the term of every applied index from the
//! start of the list onwards.
//!
//! A restored cluster reuses the shard ids, terms and indexes of the lost cluster. After a restore, the term in a token
//! therefore carries a *tag* derived from the cluster id and the restore number, in high bits that no real term
//! reaches.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    model::types::{ClusterId, LogIndex, Term, Token},
    state::record::{StateHeader, TERMS_MAX},
};

/// Number of low bits that hold the Raft term in the `term` field of an async write's token. The next 20 bits identify
/// the shard's last restore from a backup. The 52 bits together still fit in a JSON number without loss of precision.
const TERM_BITS: u32 = 32;
const TAGS: u64 = (1 << 20) - 1;

/// The status of the async write that a token identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenState {
    /// The write was applied, so a quorum has it on disk.
    Durable,
    /// The write's log entry was overwritten, or will never be applied.
    Lost,
    /// The replica cannot determine yet whether the write will commit.
    Undecided,
    /// The write's outcome is no longer known. Either the write is older than the oldest term that the replica retains,
    /// or its token was not issued by this cluster since the shard's last restore from a backup.
    Forgotten,
}

/// Advances the header to a newly applied log entry, and records the entry's index if it is the first of its term.
pub(crate) fn record_term(header: &mut StateHeader, index: LogIndex, term: Term) {
    header.index = index;
    header.term = term;
    if header.terms.last().is_none_or(|(last, _)| *last < term) {
        header.terms.push((term, index));
        if header.terms.len() > TERMS_MAX {
            header.terms.remove(0);
        }
        assert!(header.terms.len() <= TERMS_MAX, "a header with more terms would not decode");
    }
}

/// Adds the restore tag to an async write's token, or removes the tag if it is already there. The tag identifies the
/// shard's last restore from a backup, and is XORed into the token's term.
///
/// Returns the token unchanged if the shard was never restored.
#[inline]
pub(crate) fn toggle_restore_tag(header: &StateHeader, cluster: ClusterId, token: Token) -> Token {
    let tag = match header.notes.restore.number {
        0 => return token,
        number => 1 + xxh3_64_with_seed(&cluster.0.to_le_bytes(), number) % TAGS,
    };
    Token { term: Term(token.term.0 ^ (tag << TERM_BITS)), ..token }
}

/// Returns whether the async write that `token` identifies is durable, lost, still undecided or no longer known.
/// Accounts for the tag that tokens carry once the shard has been restored from a backup.
pub(crate) fn tagged_durability(header: &StateHeader, cluster: ClusterId, token: Token) -> TokenState {
    let has_tag = token.term.0 >> TERM_BITS != 0;
    let token = toggle_restore_tag(header, cluster, token);

    // The tag of this cluster's last restore has now cancelled out. Any remaining high bits mean that the token
    // predates that restore, or comes from a later restore or another cluster.
    match (token.term.0 >> TERM_BITS, header.notes.restore.number) {
        (0, _) | (_, 0) => durability(header, token),
        // The token may come from a later restore that this replica has not applied yet.
        _ if has_tag && token.index > header.index => TokenState::Undecided,
        _ => TokenState::Forgotten,
    }
}

pub(crate) fn durability(header: &StateHeader, token: Token) -> TokenState {
    // The index is not applied yet. However, once an entry from a later term is applied, no entry from the token's term
    // can follow it.
    if token.index > header.index {
        return if header.term > token.term { TokenState::Lost } else { TokenState::Undecided };
    }

    let after = header.terms.partition_point(|(_, first)| *first <= token.index);
    match after.checked_sub(1).and_then(|row| header.terms.get(row)) {
        Some((term, _)) if *term == token.term => TokenState::Durable,
        Some(_) => TokenState::Lost,
        // The index precedes the list, so its actual term is lower than every listed term and cannot be the token's.
        None if header.terms.first().is_some_and(|(first, _)| token.term >= *first) => TokenState::Lost,
        None => TokenState::Forgotten,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::ShardId;

    fn token_state(header: &StateHeader, term: u64, index: u64) -> TokenState {
        durability(header, Token { shard: ShardId(1), term: Term(term), index: LogIndex(index) })
    }

    #[test]
    fn a_token_is_durable_iff_its_index_is_applied_with_its_term() {
        let mut header = StateHeader::default();
        for (index, term) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 7)] {
            record_term(&mut header, LogIndex(index), Term(term));
        }
        assert_eq!(header.terms, [(Term(1), LogIndex(1)), (Term(3), LogIndex(3)), (Term(7), LogIndex(5))]);
        assert_eq!(token_state(&header, 1, 2), TokenState::Durable);
        assert_eq!(token_state(&header, 3, 3), TokenState::Durable);
        assert_eq!(token_state(&header, 3, 4), TokenState::Durable);
        assert_eq!(token_state(&header, 7, 5), TokenState::Durable);
        assert_eq!(token_state(&header, 2, 3), TokenState::Lost, "overwritten by a later term");
        assert_eq!(token_state(&header, 7, 4), TokenState::Lost);
        assert_eq!(token_state(&header, 3, 6), TokenState::Lost, "a later term is applied below it");
        assert_eq!(token_state(&header, 7, 6), TokenState::Undecided);
        assert_eq!(token_state(&header, 8, 6), TokenState::Undecided);
    }

    #[test]
    fn a_restored_shard_recognizes_only_tokens_issued_after_the_restore() {
        let mut header = StateHeader::default();
        record_term(&mut header, LogIndex(1), Term(1));
        let own = ClusterId(1);
        let lost = ClusterId(2);
        let plain = Token { shard: ShardId(1), term: Term(1), index: LogIndex(1) };
        assert_eq!(toggle_restore_tag(&header, own, plain), plain);
        header.notes.restore.number = 1;
        let given = toggle_restore_tag(&header, own, plain);
        assert_eq!(tagged_durability(&header, own, given), TokenState::Durable);
        for foreign in [plain, Token { index: LogIndex(9), ..plain }, toggle_restore_tag(&header, lost, plain)] {
            assert_eq!(tagged_durability(&header, own, foreign), TokenState::Forgotten);
        }
        header.notes.restore.number = 2;
        assert_eq!(tagged_durability(&header, own, given), TokenState::Forgotten);
    }

    #[test]
    fn only_the_newest_terms_are_remembered() {
        let mut header = StateHeader::default();
        for number in 1..=TERMS_MAX as u64 + 2 {
            record_term(&mut header, LogIndex(number), Term(number));
        }
        assert_eq!(header.terms.len(), TERMS_MAX);
        assert_eq!(token_state(&header, 2, 2), TokenState::Forgotten);
        assert_eq!(token_state(&header, 3, 3), TokenState::Durable);
        assert_eq!(token_state(&header, 3, 2), TokenState::Lost, "its term begins only above it");
    }
}
