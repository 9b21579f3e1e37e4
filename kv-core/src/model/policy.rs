//! The cluster policy: persistent choices made by a cluster's administrators. The meta shard stores it from level 3.

use std::collections::BTreeSet;

use super::{
    cluster_settings::{ClusterSettings, Setting, encode_value},
    codec::{CodecError, Reader, put_bytes, put_u8},
    shard_map::ADDRESS_BYTES_MAX,
};

/// Maximum number of join invitations in the cluster policy. Invitations beyond that are rejected.
pub const INVITED_MAX: usize = 64;

/// The cluster-wide configuration that administrators control: whether the feature level may rise, which hosts may
/// join, and the runtime settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Whether an upgrade hold keeps the cluster's feature level from rising, so that upgraded nodes can still be
    /// rolled back.
    pub holds_level: bool,
    /// Patterns that match the host names or IP addresses of the nodes that may join a cluster that uses TLS.
    pub invited: BTreeSet<String>,
    /// The cluster-wide settings that can be changed at runtime.
    pub settings: ClusterSettings,
}

/// A change to the cluster policy. Changes are idempotent, so applying one twice has no further effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyChange {
    /// A no-op that acts as a read barrier. Once this command is applied, a read of the cluster policy (upgrade hold,
    /// invitations and settings) is linearizable.
    Read,
    /// Sets or clears the upgrade hold, which keeps the cluster's feature level from rising.
    HoldLevel(bool),
    /// Adds a host name pattern from which nodes are allowed to join.
    Invite(String),
    /// Removes a host name pattern from which nodes were allowed to join.
    Withdraw(String),
    /// Sets a cluster-wide setting to a valid value, or with `None` clears it so that each node uses its local value.
    Set(Setting, Option<u64>),
}

/// Returns whether a host name matches a pattern. The pattern may contain one `*`, which matches any text without a dot
/// or colon.
#[must_use]
pub fn matches(pattern: &str, host: &str) -> bool {
    let Some((before, after)) = pattern.split_once('*') else { return pattern == host };
    host.strip_circumfix(before, after).is_some_and(|any| !any.contains(['.', ':']))
}

#[cfg(feature = "files")]
impl Policy {
    /// Returns the policy that results from applying a change, or `None` if it would have too many invitations.
    pub(crate) fn after(&self, change: &PolicyChange) -> Option<Self> {
        let mut next = self.clone();
        match change {
            PolicyChange::Read => {}
            PolicyChange::HoldLevel(holds) => next.holds_level = *holds,
            PolicyChange::Invite(pattern) => drop(next.invited.insert(pattern.clone())),
            PolicyChange::Withdraw(pattern) => drop(next.invited.remove(pattern)),
            PolicyChange::Set(setting, value) => next.settings.set(*setting, *value),
        }
        (next.invited.len() <= INVITED_MAX).then_some(next)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![u8::from(self.holds_level)];
        super::codec::put_varint(&mut out, self.invited.len() as u64);
        self.invited.iter().for_each(|pattern| put_bytes(&mut out, pattern.as_bytes()));
        // Settings that were never changed are omitted. `decode` detects this by reaching the end of the input.
        if self.settings.version() > 0 {
            out.extend(self.settings.encode());
        }
        out
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let holds_level = reader.bool()?;
        let invited = (0..reader.count(1)?).map(|_| decode_pattern(reader)).collect::<Result<_, _>>()?;
        let settings = (reader.remaining() > 0).then(|| ClusterSettings::decode(reader)).transpose()?;
        Ok(Self { holds_level, invited, settings: settings.unwrap_or_default() })
    }
}

impl PolicyChange {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Read => put_u8(out, 0),
            Self::HoldLevel(holds) => out.extend([1, u8::from(*holds)]),
            Self::Invite(pattern) | Self::Withdraw(pattern) => {
                put_u8(out, if matches!(self, Self::Invite(_)) { 2 } else { 3 });
                put_bytes(out, pattern.as_bytes());
            }
            Self::Set(setting, value) => {
                out.extend([4, *setting as u8]);
                encode_value(*value, out);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        match reader.u8()? {
            0 => Ok(Self::Read),
            1 => reader.bool().map(Self::HoldLevel),
            2 => decode_pattern(reader).map(Self::Invite),
            3 => decode_pattern(reader).map(Self::Withdraw),
            4 => {
                let setting = *Setting::ALL.get(usize::from(reader.u8()?)).ok_or(CodecError("a known setting"))?;
                Ok(Self::Set(setting, setting.decode_value(reader)?))
            }
            _ => Err(CodecError("a known change of the policy")),
        }
    }
}

fn decode_pattern(reader: &mut Reader) -> Result<String, CodecError> {
    let text = String::from_utf8(reader.bytes()?.to_vec()).ok();
    text.filter(|text| text.len() <= ADDRESS_BYTES_MAX).ok_or(CodecError("a pattern of hosts"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stays_within_one_label() {
        for (pattern, host) in [("*.kv", "a.kv"), ("kv-*.db", "kv-12.db"), ("10.0.0.*", "10.0.0.7"), ("a", "a")] {
            assert!(matches(pattern, host), "{pattern} {host}");
        }
        for (pattern, host) in
            [("*.kv", "a.b.kv"), ("*.kv", "a.kv.org"), ("ab*ba", "aba"), ("::*", "::1:2"), ("a", "ab")]
        {
            assert!(!matches(pattern, host), "{pattern} {host}");
        }
    }

    #[test]
    fn settings_keep_their_bytes_and_only_valid_values_decode() {
        let change = PolicyChange::Set(Setting::RepairMinutes, Some(30));
        let mut bytes = Vec::new();
        change.encode(&mut bytes);
        assert_eq!(bytes, [4, 4, 1, 30]);
        let decode = |bytes: Vec<u8>| PolicyChange::decode(&mut Reader::new(bytes.into()));
        assert_eq!(decode(bytes).unwrap(), change);
        assert!([[4, 4, 1, 61], [4, 0, 1, 0], [4, 12, 1, 1]].iter().all(|bytes| decode(bytes.to_vec()).is_err()));
        let policy = Policy::default().after(&change).unwrap().after(&change).unwrap();
        assert_eq!(policy.encode(), [0, 0, 1, 0, 0, 0, 0, 1, 30, 0, 0]);
        assert_eq!(Policy::decode(&mut Reader::new(policy.encode().into())).unwrap(), policy);
    }

    #[test]
    fn changes_and_the_policy_keep_their_bytes() {
        use PolicyChange::{HoldLevel, Invite, Read, Withdraw};
        let changes = [Read, HoldLevel(true), Invite("a".into()), Invite("b".into()), Withdraw("a".into())];
        let mut bytes = Vec::new();
        changes.iter().for_each(|change| change.encode(&mut bytes));
        assert_eq!(bytes, b"\0\x01\x01\x02\x01a\x02\x01b\x03\x01a");
        let mut reader = Reader::new(bytes.into());
        changes.iter().for_each(|change| assert_eq!(&PolicyChange::decode(&mut reader).unwrap(), change));
        let policy = changes.iter().try_fold(Policy::default(), |policy, change| policy.after(change)).unwrap();
        assert_eq!(policy.encode(), b"\x01\x01\x01b");
        assert_eq!(Policy::decode(&mut Reader::new(policy.encode().into())).unwrap(), policy);
        let invite =
            |count| (0..count).try_fold(policy.clone(), |policy, host| policy.after(&Invite(format!("{host}"))));
        assert!(invite(INVITED_MAX - 1).is_some());
        assert!(invite(INVITED_MAX).is_none());
    }
}
