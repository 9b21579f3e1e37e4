//! The messages between members while a cluster is founded.

use bytes::Bytes;

use super::record::{BootstrapRecord, ConfigurationDigest, decode_text};
use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_u8, put_u64, put_u128, put_varint},
    types::{ClusterId, Incarnation},
};

/// A message between members. At least one of the two is unfounded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMessage {
    /// The sender has no founding record.
    Announcement(Announcement),
    /// Offers the founding record to a member that it names.
    Offer(BootstrapRecord),
    /// Tells the receiver that it can't join.
    Refusal {
        /// The incarnation that can't join. A receiver with another incarnation ignores the message.
        incarnation: Incarnation,
        /// The reason.
        reason: BootstrapRefusal,
    },
}

/// The announcement of an unfounded member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// The digest of its configuration.
    pub digest: ConfigurationDigest,
    /// The incarnation of the lowest member to which it is bound.
    pub lowest: Option<Incarnation>,
    /// Set by the lowest member once all others are unfounded: asks the receiver to bind to this incarnation.
    ///
    /// From any other member it says that the sender can [place by zones](super::Placement::ByZones). Releases 0.1.0
    /// and 0.1.1 neither set nor read it there, and would refuse a message with a further field.
    pub bind: bool,
    /// Its failure domain.
    pub zone: String,
    /// Its share of the load.
    pub weight: u32,
}

/// The reason why an unfounded node can't join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapRefusal {
    /// The cluster knows the node with another incarnation.
    Wiped {
        /// The incarnation that the founding record names.
        known: Incarnation,
    },
    /// This cluster was founded without the node.
    NotNamed {
        /// The cluster.
        cluster: ClusterId,
    },
    /// The cluster was founded with other settings than those of the node.
    OtherConfiguration {
        /// The cluster.
        cluster: ClusterId,
    },
}

impl BootstrapMessage {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_u8(&mut out, FORMAT);

        match self {
            Self::Announcement(announcement) => {
                put_u8(&mut out, TAG_ANNOUNCEMENT);
                put_u128(&mut out, announcement.incarnation.0);
                put_u64(&mut out, announcement.digest.0);
                put_u8(&mut out, u8::from(announcement.lowest.is_some()));
                if let Some(lowest) = announcement.lowest {
                    put_u128(&mut out, lowest.0);
                }
                put_u8(&mut out, u8::from(announcement.bind));
                put_bytes(&mut out, announcement.zone.as_bytes());
                put_varint(&mut out, u64::from(announcement.weight));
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

    /// Reads what [`BootstrapMessage::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged or of another format.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != FORMAT {
            return Err(CodecError("a founding message of format 1"));
        }

        let message = match reader.u8()? {
            TAG_ANNOUNCEMENT => Self::Announcement(decode_announcement(&mut reader)?),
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
            _ => return Err(CodecError("a known founding message")),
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

fn decode_announcement(reader: &mut Reader) -> Result<Announcement, CodecError> {
    Ok(Announcement {
        incarnation: Incarnation(reader.u128()?),
        digest: ConfigurationDigest(reader.u64()?),
        lowest: if reader.bool()? { Some(Incarnation(reader.u128()?)) } else { None },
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
    fn messages_are_read_back_and_cut_ones_refused() {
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
