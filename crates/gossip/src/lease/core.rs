//! The lease protocol as a pure function: an event in, commands out. No clock, no randomness, no
//! task and no file is read here; a step takes the time as an argument, and the only randomness
//! is the seed given at the start.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId};

use super::config::LeaseConfig;
use super::event::{Alarm, CampaignFailure, Command, Event, Held, LeaseView, Ticket};
use super::message::{Message, Packet};
use super::outbox::Outbox;
use super::record::{Durable, NodeRecord, Start, VoterRecord, Write};
use super::state::{Holding, Peer, Volume};
use super::volumes::Volumes;

/// Packets of an old start, with none of the newest between them, that make an alarm.
const STALE_PACKETS_ALARM: u8 = 8;

/// One node's part in all leases: as a voter, as a candidate and as a holder.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LeaseCore {
    pub(crate) me: StoreId,
    pub(crate) start: Start,
    pub(crate) config: LeaseConfig,
    pub(crate) node: NodeRecord,
    /// The write of the longest lease promised.
    pub(crate) node_ticket: Ticket,
    pub(crate) volumes: Volumes,
    pub(crate) peers: BTreeMap<StoreId, Peer>,
    pub(crate) out: Outbox,
    /// Before this, promises made before the restart may stand.
    pub(crate) settled_at: BootTime,
    pub(crate) next_beat: BootTime,
    /// Peers to be sent a heartbeat at the end of this step.
    pub(crate) urgent: std::collections::BTreeSet<StoreId>,
    pub(crate) rounds: u64,
    pub(crate) last_write: BootTime,
    pub(crate) stall_told: bool,
    /// Peers that told something new of themselves since anything was written.
    pub(crate) untold: std::collections::BTreeSet<StoreId>,
    random: u64,
    last: BootTime,
}

impl LeaseCore {
    /// A core at its start, from what is durable. The seed spaces retries.
    #[must_use]
    pub fn new(
        now: BootTime,
        me: StoreId,
        start: Start,
        config: LeaseConfig,
        durable: Durable,
        seed: u64,
    ) -> Self {
        let fresh = durable.voters.is_empty() && durable.node.longest_lease.is_zero();
        let wait = config.voter_share(durable.node.longest_lease.max(config.reservation));
        let next_beat = now + config.heartbeat;
        let mut core = Self {
            me,
            start,
            config,
            node: durable.node,
            node_ticket: 0,
            volumes: Volumes::default(),
            peers: BTreeMap::new(),
            out: Outbox::new(me, durable.store),
            settled_at: if fresh { now } else { now + wait },
            next_beat,
            urgent: std::collections::BTreeSet::new(),
            rounds: 0,
            last_write: now,
            stall_told: false,
            untold: std::collections::BTreeSet::new(),
            random: seed,
            last: now,
        };
        for (store, record) in durable.supports {
            core.peers.insert(store, Peer { record, ..Peer::default() });
        }
        for (store, told) in durable.told {
            core.peers.entry(store).or_default().told = told;
        }
        for (volume, record) in durable.voters {
            core.restore_voter(now, volume, record);
        }
        for (volume, record) in durable.holders {
            core.restore_holder(now, volume, record);
        }
        core.greet_peers();
        core
    }

    /// Takes one event. Times never go back: an earlier one counts as the latest seen.
    pub fn step(&mut self, now: BootTime, event: Event) -> Vec<Command> {
        self.step_all(now, [event])
    }

    /// Takes events that came by now, in order, and looks at what is due once after them.
    pub fn step_all(
        &mut self,
        now: BootTime,
        events: impl IntoIterator<Item = Event>,
    ) -> Vec<Command> {
        let now = now.max(self.last);
        self.last = now;
        for event in events {
            self.take(now, event);
            while let Some(message) = self.out.next_local() {
                let me = self.me;
                self.receive(now, me, message);
            }
        }
        // Messages to oneself, due timers and urgent heartbeats cause one another; each is done
        // once, so this ends.
        loop {
            if let Some(message) = self.out.next_local() {
                let me = self.me;
                self.receive(now, me, message);
            } else if !(self.run_timers(now) || self.send_urgent_beats(now)) {
                break;
            }
        }
        self.file_volumes();
        self.note_told();
        self.out.finish(now)
    }

    fn take(&mut self, now: BootTime, event: Event) {
        match event {
            Event::Tick => {}
            Event::Packet { from, packet } => self.on_packet(now, from, packet),
            Event::Persisted(ticket) => {
                self.offer_persisted(ticket);
                self.out.persisted(ticket);
                self.last_write = now;
            }
            Event::Observe(facts) => {
                let volume = facts.volume;
                self.out.touch(volume);
                self.volume_mut(volume).facts = Some(facts);
            }
            Event::Forget(volume) => {
                self.end_promotion(volume, &CampaignFailure::UnknownVolume);
                let entry = self.volume_mut(volume);
                entry.facts = None;
                entry.campaign = None;
                self.out.touch(volume);
            }
            Event::LocalCopy(volume, copy) => self.on_local_copy(now, volume, copy),
            Event::Replicated(volume, stamp) => self.on_replicated(volume, stamp),
            Event::Written(volume, writes) => self.on_written(now, volume, writes),
            Event::Writable(volume, epoch) => self.volume_mut(volume).writable = epoch,
            Event::Seen(volume, epoch) => self.on_seen(volume, epoch),
            Event::Followed(volume, epoch) => self.on_followed(volume, epoch),
            Event::Campaign { volume, rank, reason } => {
                self.on_campaign(now, volume, rank, &reason);
            }
            Event::StandDown(volume) => self.on_stand_down(volume),
            Event::Promote { volume, force, request } => {
                self.on_promote(now, volume, force, request);
            }
            Event::Release { volume, successor, request } => {
                self.on_release_request(now, volume, successor, request);
            }
            Event::ChangeVoters { volume, voters, request } => {
                self.on_change_request(now, volume, &voters, request);
            }
        }
    }

    /// Refuses a peer whose start is not the newest known of its store.
    fn on_packet(&mut self, now: BootTime, from: StoreId, packet: Packet) {
        let Packet { start, vitals, messages } = packet;
        let peer = self.peers.entry(from).or_default();
        let newest = peer.record.start;
        let stale = newest.is_some_and(|newest| {
            start.incarnation < newest.incarnation
                || (start.incarnation == newest.incarnation && start.nonce != newest.nonce)
        });
        if let (true, Some(newest)) = (stale, newest) {
            // A few may be packets of an earlier start that come late.
            peer.stale_packets = peer.stale_packets.saturating_add(1);
            if peer.stale_packets >= STALE_PACKETS_ALARM {
                self.out.alarm(Alarm::StaleStart { store: from, refused: start, newest });
            }
            self.out.send(from, Message::StaleStart { refused: start, newest }, 0);
            return;
        }
        if vitals.is_some_and(|vitals| !self.heed_vitals(from, start, vitals)) {
            return;
        }
        let peer = self.peers.entry(from).or_default();
        peer.stale_packets = 0;
        if newest != Some(start) {
            peer.record.start = Some(start);
            peer.last_beat = 0;
            let record = peer.record;
            self.out.write(Write::Support(from, record));
            self.resend_hints(from);
        }
        for message in messages {
            self.receive(now, from, message);
        }
    }

    fn receive(&mut self, now: BootTime, from: StoreId, message: Message) {
        match message {
            Message::StaleStart { refused, newest } if refused == self.start => {
                return self.condemn(Alarm::Condemned { own: self.start, newest });
            }
            Message::WentBack { refused, told } if refused == self.start => {
                return self.on_went_back(told);
            }
            _ => {}
        }
        if self.node.condemned {
            return;
        }
        match message {
            Message::Heartbeat(beat) => self.on_heartbeat(now, from, beat),
            Message::HeartbeatAck(ack) => self.on_heartbeat_ack(now, from, ack),
            Message::PreVote(question) => self.on_pre_vote(now, from, question),
            Message::PreVoteReply(reply) => self.on_pre_vote_reply(now, from, reply),
            Message::Grant(grant) => self.on_grant(now, from, grant),
            Message::GrantReply(reply) => self.on_grant_reply(now, from, reply),
            Message::Abandon(volume, epoch) => self.on_abandon(from, volume, epoch),
            Message::Release(release) => self.on_release(now, from, &release),
            Message::ReleaseAck(volume, epoch) => self.on_release_ack(from, volume, epoch),
            Message::SetConfig(set) => self.on_set_config(now, from, set),
            Message::SetConfigReply(reply) => self.on_set_config_reply(now, from, reply),
            // About an earlier start of this store.
            Message::StaleStart { .. } | Message::WentBack { .. } => {}
        }
    }

    /// Runs what is due. Whether anything was.
    fn run_timers(&mut self, now: BootTime) -> bool {
        if self.node.condemned {
            return false;
        }
        let mut ran = self.voter_timers(now);
        for volume in self.volumes.due(now) {
            let is_due = |entry: &Volume| {
                self.own_deadline(entry).is_some_and(|at| at <= now) || Self::is_overtaken(entry)
            };
            if !self.volumes.get(&volume).is_some_and(is_due) {
                continue;
            }
            ran |= self.candidate_timers(now, volume);
            ran |= self.holder_timers(now, volume);
            ran |= self.release_timers(now, volume);
            ran |= self.change_timers(now, volume);
        }
        self.beat_timer(now) || ran
    }

    /// When something is to be done with a volume, but for what this node promised as a voter.
    fn own_deadline(&self, entry: &Volume) -> Option<BootTime> {
        let deadlines = [
            Self::candidate_deadline(entry),
            self.holder_deadline(entry),
            Self::release_deadline(entry),
            Self::change_deadline(entry),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// When something is to be done with a volume, if no event comes before.
    fn deadline(&self, entry: &Volume) -> Option<BootTime> {
        let deadlines = [self.watch_deadline(entry), self.own_deadline(entry)];
        deadlines.into_iter().flatten().min().filter(|deadline| *deadline != BootTime::NEVER)
    }

    fn file_volumes(&mut self) {
        let mut volumes = std::mem::take(&mut self.volumes);
        volumes.file(|entry| self.deadline(entry));
        self.volumes = volumes;
    }

    /// When the next step is due, if no event comes before.
    #[must_use]
    pub fn next_deadline(&self) -> Option<BootTime> {
        if self.node.condemned {
            return None;
        }
        // Nothing is changed between steps, but before the first.
        let of_volumes = self.volumes.changed().map(|entry| self.deadline(entry));
        let of_volumes = of_volumes.chain([self.volumes.next_deadline()]);
        let of_peers = self.peers.values().filter(|peer| peer.watched);
        let of_peers = of_peers.map(|peer| Some(peer.promised_until.max(self.settled_at)));
        let repeats = self.peers.values().map(|peer| peer.repeat_at);
        let beats = self.volumes.held().next().is_some();
        let others = self.peers.iter().filter(|(store, _)| beats && **store != self.me);
        let lapses = others.map(|(_, peer)| Some(peer.lapses_at(self.config.lease)));
        of_volumes
            .chain(of_peers)
            .chain(lapses)
            .chain(repeats)
            .chain([beats.then_some(self.next_beat)])
            .flatten()
            .filter(|deadline| *deadline != BootTime::NEVER)
            .min()
    }

    /// What is known of a volume.
    #[must_use]
    pub fn view(&self, volume: VolumeId) -> Option<LeaseView> {
        let entry = self.volumes.get(&volume)?;
        // A newer one may be known that was proposed once and never decided.
        let in_force = entry.holding.as_ref().filter(|holding| holding.announced);
        let config = in_force.map(|h| &h.config).or_else(|| entry.config())?.clone();
        let record = entry.record.as_ref();
        let released = record.and_then(|record| record.released);
        let held = self.held(volume);
        Some(LeaseView {
            volume,
            config,
            max_epoch_seen: entry.highest(),
            grantee: record.and_then(|r| r.grantee.map(|g| (g, r.max_epoch, r.confirmed))),
            released: released.is_some(),
            // Once the hold is over, the volume is open to anyone.
            successor: released.and_then(|r| r.successor).filter(|_| entry.watched),
            silent: entry.silent,
            hint: record.and_then(|record| record.hint).map(|hint| hint.head),
            campaigning: entry.campaign.is_some() || (held.is_none() && entry.holding.is_some()),
            held,
        })
    }

    /// What this node holds of a volume.
    #[must_use]
    pub fn held(&self, volume: VolumeId) -> Option<Held> {
        let holding = self.volumes.get(&volume)?.holding.as_ref()?;
        let Holding { epoch, until, late_since, .. } = *holding;
        holding.announced.then_some(Held { epoch, until, frozen: late_since.is_some() })
    }

    /// A voter's durable record, for checks.
    #[must_use]
    pub fn record(&self, volume: VolumeId) -> Option<&VoterRecord> {
        self.volumes.get(&volume)?.record.as_ref()
    }

    /// Volumes whose view changed since the last call.
    pub fn take_touched(&mut self) -> std::collections::BTreeSet<VolumeId> {
        self.out.take_touched()
    }

    pub(crate) fn volume_mut(&mut self, volume: VolumeId) -> &mut Volume {
        self.volumes.entry(volume)
    }

    /// The span times a random factor between these percentages.
    pub(crate) fn spread(&mut self, span: Duration, least: u32, most: u32) -> Duration {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scale(span, mix(self.random), least, most)
    }

    /// The same with a factor that differs between nodes and between seconds, but not between calls.
    pub(crate) fn spread_by_node(
        &self,
        now: BootTime,
        span: Duration,
        least: u32,
        most: u32,
    ) -> Duration {
        let second = now.saturating_since(BootTime::ZERO).as_secs();
        let random =
            self.me.as_bytes().iter().fold(mix(second), |all, byte| mix(all ^ u64::from(*byte)));
        scale(span, random, least, most)
    }

    /// Writes a voter's record and remembers that others may learn of it.
    pub(crate) fn write_record(&mut self, volume: VolumeId, record: VoterRecord) -> Ticket {
        let ticket = self.out.write(Write::Voter(volume, record.clone()));
        let entry = self.volume_mut(volume);
        entry.record = Some(record);
        entry.record_ticket = ticket;
        self.out.touch(volume);
        ticket
    }
}

/// The output function of SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
const fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

fn scale(span: Duration, random: u64, least: u32, most: u32) -> Duration {
    let range = u64::from(most.saturating_sub(least)) + 1;
    let percent = u64::from(least) + random % range;
    span * u32::try_from(percent).unwrap_or(least) / 100
}
