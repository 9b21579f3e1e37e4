//! The messages that members exchange while bootstrapping a cluster.

use bytes::Bytes;

use super::record::{BootstrapRecord, ConfigurationDigest};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_option, put_u8, put_u64, put_u128, put_varint},
    shard_map::rows::decode_text,
    types::{ClusterId, Incarnation},
};

/// A message of the cluster bootstrap protocol. At least one of the two nodes that exchange it is not bootstrapped yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMessage {
    /// Announces that the sender has no bootstrap record yet.
    Announcement(Announcement),
    /// Passes an operator's `kv init` on to the member with the lowest id, whose incarnation it names.
    Init(Incarnation),
    /// Offers the bootstrap record to a member that the record lists.
    Offer(BootstrapRecord),
    /// Informs a node that is trying to bootstrap that the existing cluster rejects it.
    Refusal {
        /// The random id of the rejected node's data directory. A receiver whose directory has a different id ignores
        /// the rejection.
        incarnation: Incarnation,
        /// The reason for the rejection.
        reason: BootstrapRefusal,
    },
}

/// The message with which a member announces that it is not bootstrapped yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The incarnation (random id) of the sender's data directory.
    pub incarnation: Incarnation,
    /// The digest of the sender's bootstrap settings.
    pub digest: ConfigurationDigest,
    /// The incarnation (data directory id) of the lowest-id member, which coordinates the bootstrap. The sender has
    /// promised to accept a bootstrap record only from that incarnation. `None` if it hasn't made that promise yet.
    pub lowest: Option<Incarnation>,
    /// Whether the receiver should accept a bootstrap record only from the sender's current data directory. Only the
    /// member with the lowest id sets this, once all other members have announced that they are not bootstrapped.
    pub bind: bool,
    /// The sender's failure domain.
    pub zone: String,
    /// The sender's share of the load relative to the other nodes.
    pub weight: u32,
}

/// The reason why a member of an already bootstrapped cluster rejects a node that is still trying to bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapRefusal {
    /// The cluster knows this node under a different incarnation, so its data directory was wiped or replaced.
    Wiped {
        /// The node's incarnation according to the bootstrap record.
        known: Incarnation,
    },
    /// The cluster was bootstrapped without this node.
    NotNamed {
        /// The id of the existing cluster.
        cluster: ClusterId,
    },
    /// The cluster was bootstrapped with settings that differ from this node's.
    OtherConfiguration {
        /// The id of the existing cluster.
        cluster: ClusterId,
    },
}

impl BootstrapMessage {
    /// Encodes the message in its wire format.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_u8(&mut out, FORMAT);

        match self {
            Self::Announcement(announcement) => {
                put_u8(&mut out, TAG_ANNOUNCEMENT);
                put_u128(&mut out, announcement.incarnation.0);
                put_u64(&mut out, announcement.digest.0);
                put_option(&mut out, announcement.lowest, |out, lowest| put_u128(out, lowest.0));
                put_u8(&mut out, u8::from(announcement.bind));
                put_bytes(&mut out, announcement.zone.as_bytes());
                put_varint(&mut out, u64::from(announcement.weight));
            }
            Self::Init(token) => {
                put_u8(&mut out, TAG_INIT);
                put_u128(&mut out, token.0);
            }
            Self::Offer(record) => {
                put_u8(&mut out, TAG_OFFER);
                put_bytes(&mut out, &record.encode());
            }
            Self::Refusal { incarnation, reason } => {
                let (tag, value) = match reason {
                    BootstrapRefusal::Wiped { known } => (TAG_WIPED, known.0),
                    BootstrapRefusal::NotNamed { cluster } => (TAG_NOT_NAMED, cluster.0),
                    BootstrapRefusal::OtherConfiguration { cluster } => (TAG_OTHER_CONFIGURATION, cluster.0),
                };
                put_u8(&mut out, tag);
                put_u128(&mut out, incarnation.0);
                put_u128(&mut out, value);
            }
        }

        out.into()
    }

    /// Decodes the output of [`BootstrapMessage::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt or in an unknown format.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != FORMAT {
            return Err(CodecError("a bootstrap message of format 1"));
        }

        let message = match reader.u8()? {
            TAG_ANNOUNCEMENT => Self::Announcement(decode_announcement(&mut reader)?),
            TAG_INIT => Self::Init(Incarnation(reader.u128()?)),
            TAG_OFFER => Self::Offer(BootstrapRecord::decode(&reader.bytes()?)?),
            tag @ TAG_WIPED..=TAG_OTHER_CONFIGURATION => {
                let incarnation = Incarnation(reader.u128()?);
                let value = reader.u128()?;
                let reason = match tag {
                    TAG_WIPED => BootstrapRefusal::Wiped { known: Incarnation(value) },
                    TAG_NOT_NAMED => BootstrapRefusal::NotNamed { cluster: ClusterId(value) },
                    _ => BootstrapRefusal::OtherConfiguration { cluster: ClusterId(value) },
                };
                Self::Refusal { incarnation, reason }
            }
            _ => return Err(CodecError("a known bootstrap message")),
        };

        reader.finish()?;
        Ok(message)
    }
}

const FORMAT: u8 = 1;
const TAG_ANNOUNCEMENT: u8 = 1;
const TAG_OFFER: u8 = 2;
const TAG_WIPED: u8 = 3;
const TAG_NOT_NAMED: u8 = 4;
const TAG_OTHER_CONFIGURATION: u8 = 5;
const TAG_INIT: u8 = 6;

fn decode_announcement(reader: &mut Reader) -> Result<Announcement, CodecError> {
    Ok(Announcement {
        incarnation: Incarnation(reader.u128()?),
        digest: ConfigurationDigest(reader.u64()?),
        lowest: reader.option(Reader::u128)?.map(Incarnation),
        bind: reader.bool()?,
        zone: decode_text(reader)?,
        weight: u32::try_from(reader.varint()?).map_err(|_| CodecError("a weight"))?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::membership::bootstrap::record::tests::record;

    #[test]
    fn messages_round_trip_and_truncated_ones_are_rejected() {
        let announcement = Announcement {
            incarnation: Incarnation(1),
            digest: ConfigurationDigest(2),
            lowest: Some(Incarnation(3)),
            bind: true,
            zone: "z".into(),
            weight: 4,
        };
        let refusal = |reason| BootstrapMessage::Refusal { incarnation: Incarnation(9), reason };

        for message in [
            BootstrapMessage::Announcement(Announcement { lowest: None, ..announcement.clone() }),
            BootstrapMessage::Announcement(announcement),
            BootstrapMessage::Init(Incarnation(5)),
            BootstrapMessage::Offer(record(3, 12, 3)),
            refusal(BootstrapRefusal::Wiped { known: Incarnation(8) }),
            refusal(BootstrapRefusal::NotNamed { cluster: ClusterId(7) }),
            refusal(BootstrapRefusal::OtherConfiguration { cluster: ClusterId(6) }),
        ] {
            let bytes = message.encode();
            assert_eq!(BootstrapMessage::decode(bytes.clone()), Ok(message));
            for length in 0..bytes.len() {
                assert!(BootstrapMessage::decode(bytes.slice(..length)).is_err());
            }
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(tag in 0_u8..8, rest: Vec<u8>) {
            let _ = BootstrapMessage::decode([vec![FORMAT, tag], rest].concat().into());
        }
    }
}
