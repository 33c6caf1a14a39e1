//! What nodes say to each other about leases, and how a packet of it is written. A packet names
//! the sender's start; who the sender is comes from its certificate, never from here.
//!
//! ```text
//!   version 1 = start, messages
//!   version 2 = start, vitals, messages
//! ```

use std::time::Duration;

use bytes::Bytes;
use flocker_base::{Epoch, StoreId, VolumeId};
use serde::{Deserialize, Serialize};

use super::record::{Stamp, Start};
use crate::model::{ConfigVersion, VoterConfig};

/// The first byte of every packet, if it tells of its sender's state.
pub const PACKET_VERSION: u8 = 2;
/// The same of one that does not. Nodes of before read no other.
const BARE_VERSION: u8 = 1;
/// A packet is closed once it is this long; one message more may exceed it.
const PACKET_TARGET: usize = 256 * 1024;

/// As a lag limit: the copy may be as old as it is, for a person said so.
pub const ANY_LAG: Duration = Duration::MAX;

/// Messages that travel together.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Packet {
    /// The sender's start.
    pub start: Start,
    /// How far the sender's records are. Nodes of before do not say.
    pub vitals: Option<Vitals>,
    /// What it says. Nothing is a greeting.
    pub messages: Vec<Message>,
}

/// What a node tells of its records with every packet, so that peers notice a store that went back. Changes
/// are counted over all starts of a store, and told only once they are durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vitals {
    /// The changes that its store had when this start began.
    pub opened: u64,
    /// The changes that it has now.
    pub written: u64,
    /// The most changes of the receiver's store that it was ever told of.
    pub heard: u64,
}

/// One thing said.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// A holder lives.
    Heartbeat(Heartbeat),
    /// A voter heard it.
    HeartbeatAck(HeartbeatAck),
    /// Would you grant? Changes nothing.
    PreVote(PreVote),
    /// The answer.
    PreVoteReply(PreVoteReply),
    /// Grant me this epoch.
    Grant(Grant),
    /// The answer.
    GrantReply(GrantReply),
    /// I did not win this epoch.
    Abandon(VolumeId, Epoch),
    /// I hold this epoch no more.
    Release(Release),
    /// A voter recorded it, or had gone past it.
    ReleaseAck(VolumeId, Epoch),
    /// The voters are to be these.
    SetConfig(SetConfig),
    /// The answer.
    SetConfigReply(SetConfigReply),
    /// Your start is not the newest that I know of your store.
    StaleStart {
        /// The start refused.
        refused: Start,
        /// The newest known.
        newest: Start,
    },
    /// Your store had more changes once than it had when this start of yours began.
    WentBack {
        /// The start refused.
        refused: Start,
        /// The changes that were told of before.
        told: u64,
    },
}

/// A holder lives, and offers what it holds for confirmation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Rises with each heartbeat of a start.
    pub seq: u64,
    /// Whether it asks for a promise. Not while it hears no answers.
    pub want: bool,
    /// The voter's support number, as far as known.
    pub support: u64,
    /// The lease asked for. Nothing, and no promise asked for: see [`Self::gives_back`].
    pub lease: Duration,
    /// Grants to be confirmed.
    pub confirm: Vec<(VolumeId, Epoch)>,
    /// For each volume, the oldest snapshot within the lag limit and the time of the newest write.
    pub hints: Vec<(VolumeId, Epoch, Stamp)>,
}

impl Heartbeat {
    /// Whether the holder counts on no promise made before, and never will: it has heard no answer for
    /// as long as one lasts.
    #[must_use]
    pub const fn gives_back(&self) -> bool {
        !self.want && self.lease.is_zero()
    }
}

/// A voter heard a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HeartbeatAck {
    /// The start of the sender of the heartbeat.
    pub start: Start,
    /// The heartbeat.
    pub seq: u64,
    /// The voter's support number for that store.
    pub support: u64,
    /// Whether the promise was extended.
    pub extended: bool,
    /// Grants that stand confirmed.
    pub confirmed: Vec<(VolumeId, Epoch)>,
    /// Grants that do not stand: the epoch offered, and the highest granted.
    pub refused: Vec<(VolumeId, Epoch, Epoch)>,
}

/// Would you grant?
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PreVote {
    /// The volume.
    pub volume: VolumeId,
    /// Which question of this candidate it is.
    pub round: u64,
    /// The voters, as the candidate knows them.
    pub config: VoterConfig,
    /// How fresh the candidate's copy is.
    pub copy: Stamp,
    /// How long a span of writes it may lack.
    pub lag_limit: Duration,
}

/// The answer to a [`PreVote`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PreVoteReply {
    /// The volume.
    pub volume: VolumeId,
    /// Which question it answers.
    pub round: u64,
    /// The highest epoch granted.
    pub max_epoch: Epoch,
    /// The voter's own copy.
    pub copy: Option<Stamp>,
    /// The voter's support number for the candidate.
    pub support: u64,
    /// The answer.
    pub verdict: Verdict,
}

/// What a voter says to a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    /// Yes.
    Yes,
    /// There is a newer configuration.
    Newer(VoterConfig),
    /// The configuration offered does not name this voter.
    NotVoter,
    /// Somebody else is protected.
    Busy {
        /// Who.
        holder: StoreId,
        /// The epoch granted.
        epoch: Epoch,
        /// For how much longer, if no more heartbeats come.
        remaining: Duration,
    },
    /// The candidate's copy is too old.
    Behind {
        /// A fresher one.
        best: Stamp,
        /// Whether this voter itself can serve it.
        here: bool,
    },
    /// This epoch is not above the highest granted.
    Stale(Epoch),
}

/// Grant me this epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch claimed.
    pub epoch: Epoch,
    /// The voters, as the candidate knows them.
    pub config: VoterConfig,
    /// How fresh the candidate's copy is.
    pub copy: Stamp,
    /// How long a span of writes it may lack.
    pub lag_limit: Duration,
}

/// The answer to a [`Grant`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GrantReply {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch claimed.
    pub epoch: Epoch,
    /// The voter's support number for the candidate.
    pub support: u64,
    /// The answer.
    pub verdict: Verdict,
}

/// I hold this epoch no more.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Release {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch.
    pub epoch: Epoch,
    /// Who is to have it first.
    pub successor: Option<StoreId>,
}

/// The voters are to be these.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SetConfig {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch of the master that says so.
    pub epoch: Epoch,
    /// The new configuration.
    pub config: VoterConfig,
}

/// The answer to a [`SetConfig`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SetConfigReply {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch of the master.
    pub epoch: Epoch,
    /// The version of the configuration asked for.
    pub version: ConfigVersion,
    /// The voter's support number for the master.
    pub support: u64,
    /// The answer.
    pub verdict: Verdict,
}

/// Why a packet can't be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PacketError {
    /// A newer binary wrote it.
    #[error("the lease packet has version {0}, but this binary supports up to {PACKET_VERSION}")]
    Version(u8),
    /// It is no packet.
    #[error("the lease packet is malformed: {0}")]
    Malformed(String),
}

/// The messages as packets, in order, each of moderate length; without any, one that is a greeting. Without
/// vitals, nodes of before can read them.
///
/// # Errors
/// [`PacketError::Malformed`] if a message has no encoding, which none of ours lacks.
pub fn encode(
    start: Start,
    vitals: Option<Vitals>,
    messages: &[Message],
) -> Result<Vec<Bytes>, PacketError> {
    let malformed = |e: postcard::Error| PacketError::Malformed(e.to_string());
    let mut packets = Vec::new();
    let mut rest = messages;
    loop {
        let mut size = 0;
        let mut count = 0;
        while count < rest.len() && size < PACKET_TARGET {
            size += postcard::experimental::serialized_size(&rest[count]).map_err(malformed)?;
            count += 1;
        }
        let (now, later) = rest.split_at(count);
        let bytes = match vitals {
            Some(vitals) => postcard::to_extend(&(start, vitals, now), vec![PACKET_VERSION]),
            None => postcard::to_extend(&(start, now), vec![BARE_VERSION]),
        };
        packets.push(Bytes::from(bytes.map_err(malformed)?));
        rest = later;
        if rest.is_empty() {
            return Ok(packets);
        }
    }
}

/// The packet with these bytes.
///
/// # Errors
/// [`PacketError`]; bytes left over are an error too.
pub fn decode(bytes: &[u8]) -> Result<Packet, PacketError> {
    let malformed = |reason: &str| PacketError::Malformed(reason.to_owned());
    let unreadable = |e: postcard::Error| PacketError::Malformed(e.to_string());
    let (version, body) = bytes.split_first().ok_or_else(|| malformed("it is empty"))?;
    let (packet, rest) = match *version {
        BARE_VERSION => {
            let ((start, messages), rest) = postcard::take_from_bytes(body).map_err(unreadable)?;
            (Packet { start, vitals: None, messages }, rest)
        }
        PACKET_VERSION => {
            let ((start, vitals, messages), rest) =
                postcard::take_from_bytes(body).map_err(unreadable)?;
            (Packet { start, vitals: Some(vitals), messages }, rest)
        }
        other => return Err(PacketError::Version(other)),
    };
    if rest.is_empty() { Ok(packet) } else { Err(malformed("it has trailing bytes")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flocker_base::Incarnation;
    use proptest::prelude::*;

    #[test]
    fn a_heartbeat_has_these_bytes() {
        let start = Start { incarnation: Incarnation(3), nonce: 4 };
        let beat = Heartbeat {
            seq: 1,
            want: true,
            support: 2,
            lease: Duration::from_secs(3),
            confirm: vec![(VolumeId::from_bytes([9; 16]), Epoch::new(0, 6))],
            hints: vec![],
        };
        let said = [Message::Heartbeat(beat)];
        let mut golden = vec![1, 0, 1, 1, 2, 3, 0, 1, 16];
        golden.extend([9; 16]);
        golden.extend([0, 6, 0]);
        let vitals = Vitals { opened: 8, written: 300, heard: 9 };
        // Of a node of today, and of one of before.
        for (vitals, head) in [(Some(vitals), &[2, 3, 4, 8, 172, 2, 9][..]), (None, &[1, 3, 4][..])]
        {
            let packets = encode(start, vitals, &said).expect("encode");
            assert_eq!(packets, [Bytes::from([head, golden.as_slice()].concat())]);
            assert_eq!(decode(&packets[0]), Ok(Packet { start, vitals, messages: said.to_vec() }));
        }
    }

    #[test]
    fn a_greeting_is_a_packet_without_messages() {
        let (start, vitals) = (Start::default(), Some(Vitals::default()));
        let packets = encode(start, vitals, &[]).expect("encode");
        assert_eq!(packets.len(), 1);
        assert_eq!(decode(&packets[0]), Ok(Packet { start, vitals, messages: Vec::new() }));
        assert_eq!(decode(&[3, 0, 0, 0]), Err(PacketError::Version(3)));
    }

    #[test]
    fn many_messages_travel_in_several_packets_in_order() {
        let messages: Vec<_> = (0..40_000)
            .map(|n| Message::Abandon(VolumeId::from_bytes([7; 16]), Epoch::new(0, n)))
            .collect();
        let packets = encode(Start::default(), None, &messages).expect("encode");
        assert!(packets.len() > 1);
        assert!(packets.iter().all(|packet| packet.len() < 2 * PACKET_TARGET));
        let read: Vec<_> =
            packets.iter().flat_map(|packet| decode(packet).expect("decode").messages).collect();
        assert_eq!(read, messages);
    }

    proptest! {
        #[test]
        fn hostile_bytes_are_refused_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            for version in [BARE_VERSION, PACKET_VERSION] {
                let _ = decode(&[&[version], bytes.as_slice()].concat());
            }
            let _ = decode(&bytes);
        }
    }
}
