//! What the shell of a simulated node does: its driver's turns, the core's commands, commits, and the
//! guard, which outlives the agent.

use std::hash::Hash;

use flocker_base::{Incarnation, StoreId, VolumeId};
use rand::RngExt;

use super::super::core::LeaseCore;
use super::super::event::{Alarm, Command, Event, Ticket};
use super::super::invariants::{Guarded, check_alone, check_said, check_write};
use super::super::message::{self, Message, Packet};
use super::super::record::{Start, Write};
use super::mutants::Mutant;
use super::network::chance;
use super::world::{Item, SECOND, World};

impl World {
    pub(super) fn boot(&mut self, node: usize) -> Result<(), String> {
        let now = self.now;
        let (seed, nonce) = (self.random.random(), self.random.random());
        let config = self.config.clone();
        let mutant = self.mutant;
        let this = &mut self.nodes[node];
        if this.core.is_some() {
            return Ok(());
        }
        let again = this.incarnation > 0;
        this.incarnation += 1;
        if let (Some(mutant), true) = (mutant, again) {
            mutant.spoil_disk(&mut this.durable);
        }
        let rebooted = again && chance(&mut self.random, 250);
        if rebooted {
            this.boots += 1;
            this.guarded.clear();
        }
        let start = Start { incarnation: Incarnation(this.incarnation), nonce };
        let durable = this.durable.clone();
        let core = LeaseCore::new(this.local(now), this.store, start, config, durable, seed);
        this.core = Some(core.in_boot(this.local(now), this.boots));
        if rebooted {
            self.note("machine rebooted");
        }
        if again {
            self.note("restart");
        }
        self.introduce(node);
        self.step(node, vec![Event::Tick])?;
        self.plan(node);
        Ok(())
    }

    /// Says something to a node's core, which takes it in its driver's next turn.
    pub(super) fn tell(&mut self, node: usize, event: Event) {
        if self.nodes[node].core.is_some() {
            self.nodes[node].inbox.put(event);
            self.plan(node);
        }
    }

    pub(super) fn plan(&mut self, node: usize) {
        let now = self.now;
        let this = &mut self.nodes[node];
        let Some(at) = this.next_turn(now) else { return };
        if this.turn_at.is_none_or(|planned| at < planned) {
            this.turn_at = Some(at);
            let life = this.life;
            self.put(at - now, Item::Turn { node, life });
        }
    }

    /// One turn of a node's driver.
    pub(super) fn turn(&mut self, node: usize) -> Result<(), String> {
        let this = &mut self.nodes[node];
        if this.turn_at != Some(self.now) {
            return Ok(());
        }
        this.turn_at = None;
        if this.busy_until <= self.now {
            let events = this.inbox.take();
            if events.len() > 1 {
                self.note("taken in together");
            }
            self.step(node, events)?;
            let busy = match self.random.random_range(0..1_000) {
                0..200 => self.random.random_range(0..5_000),
                200..203 => self.random.random_range(0..SECOND / 5),
                _ => 20,
            };
            let until = self.now + busy;
            let this = &mut self.nodes[node];
            this.busy_until = until.max(this.busy_until);
        }
        self.plan(node);
        Ok(())
    }

    /// One step of a node's core, and what it commands.
    fn step(&mut self, node: usize, events: Vec<Event>) -> Result<(), String> {
        let local = self.nodes[node].local(self.now);
        let running_on = self.running_on(node, &events);
        let Some(core) = &mut self.nodes[node].core else { return Ok(()) };
        let commands = core.step_all(local, events);
        for volume in core.take_touched() {
            self.follow_guard(node, volume, false)?;
        }
        self.nodes[node].guarded.extend(running_on);
        for command in commands {
            match command {
                Command::Persist(ticket, writes) => {
                    self.persist(node, ticket, writes);
                    if self.mutant == Some(Mutant::EarlyAnnouncement) {
                        self.tell(node, Event::Persisted(ticket));
                    }
                }
                Command::Send(to, messages) => self.send(node, to, &messages)?,
                Command::Emit(event) => {
                    event.hash(&mut self.trace);
                    if self.telling {
                        println!("{:>9} us {:?}: {event:?}", self.now, self.nodes[node].store);
                    }
                    self.react(node, &event)?;
                }
                Command::Reply(_, outcome) => self.noticed(&outcome),
                // Packets of an earlier life may come late.
                Command::Alarm(Alarm::StaleStart { .. }) => self.note("late packet refused"),
                Command::Alarm(alarm) => {
                    if self.mutant.is_none() {
                        return Err(format!("an alarm without cause: {alarm}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// The services that an agent with that error leaves running while it releases their volumes.
    fn running_on(&self, node: usize, events: &[Event]) -> Guarded {
        let released = events.iter().filter_map(|event| match event {
            Event::Release { volume, .. } if self.mutant == Some(Mutant::EarlyRelease) => {
                Some(volume)
            }
            _ => None,
        });
        let guarded = &self.nodes[node].guarded;
        released.filter_map(|volume| Some((*volume, *guarded.get(volume)?))).collect()
    }

    /// The guard follows what the agent knows: later ends and losses at once, earlier ends after
    /// a while.
    pub(super) fn follow_guard(
        &mut self,
        node: usize,
        volume: VolumeId,
        shorten: bool,
    ) -> Result<(), String> {
        let this = &mut self.nodes[node];
        let Some(core) = &this.core else { return Ok(()) };
        let held = core.held(volume);
        let guarded = this.guarded.get(&volume).copied();
        match (held, guarded) {
            (Some(held), Some((epoch, until)))
                if !shorten && epoch == held.epoch && held.until < until =>
            {
                self.put(2 * SECOND, Item::Shorten { node, volume });
            }
            (Some(held), _) => {
                this.guarded.insert(volume, (held.epoch, held.until));
                // Time alone ends what runs: two can run from a moment on at which one is let.
                let now = this.local(self.now);
                if guarded.is_none_or(|(epoch, until)| epoch != held.epoch || until <= now) {
                    let guards =
                        self.nodes.iter().map(|n| (n.store, n.local(self.now), &n.guarded));
                    check_alone(volume, guards)?;
                }
            }
            // Not confirmed again since a restart: the guard goes on as it was told.
            (None, Some(_)) if core.view(volume).is_some_and(|view| view.campaigning) => {}
            (None, _) => drop(this.guarded.remove(&volume)),
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, node: usize, writes: Vec<Write>) -> Result<(), String> {
        for write in writes {
            check_write(&self.nodes[node].durable, &write)?;
            self.nodes[node].durable.apply(write);
        }
        Ok(())
    }

    fn persist(&mut self, node: usize, ticket: Ticket, mut writes: Vec<Write>) {
        let this = &mut self.nodes[node];
        if let Some((_, mut earlier)) = this.waiting.take() {
            earlier.append(&mut writes);
            writes = earlier;
        }
        this.waiting = Some((ticket, writes));
        self.commit(node);
    }

    fn commit(&mut self, node: usize) {
        let (least, most) = self.nodes[node].disk_delay;
        let span = self.random.random_range(least..=most);
        let this = &mut self.nodes[node];
        if this.committing.is_none() && this.waiting.is_some() {
            this.committing = this.waiting.take();
            let life = this.life;
            self.put(span, Item::Committed { node, life });
        }
    }

    pub(super) fn committed(&mut self, node: usize) -> Result<(), String> {
        let Some((ticket, writes)) = self.nodes[node].committing.take() else { return Ok(()) };
        self.apply(node, writes)?;
        self.commit(node);
        if self.mutant != Some(Mutant::EarlyAnnouncement) {
            self.tell(node, Event::Persisted(ticket));
        }
        Ok(())
    }

    fn send(&mut self, node: usize, to: StoreId, messages: &[Message]) -> Result<(), String> {
        let this = &mut self.nodes[node];
        let mut gives_back = false;
        for message in messages {
            if matches!(self.mutant, None | Some(Mutant::EarlyAnnouncement)) {
                check_said(&this.durable, to, message)?;
            }
            if let Message::Heartbeat(beat) = message {
                this.newest_beats.insert(to, beat.seq);
                gives_back |= beat.gives_back();
            }
        }
        let Some(core) = &this.core else { return Ok(()) };
        let (start, vitals) = (core.start, Some(core.vitals(to)));
        if gives_back {
            self.note("promise given back");
        }
        // Every packet survives its encoding; one in sixteen shows it.
        let packets = if self.random.random_range(0..16) == 0 {
            let encoded = message::encode(start, vitals, messages).map_err(|e| e.to_string())?;
            let decoded = encoded.iter().map(|bytes| message::decode(bytes));
            decoded.collect::<Result<Vec<_>, _>>().map_err(|e| e.to_string())?
        } else {
            vec![Packet { start, vitals, messages: messages.to_vec() }]
        };
        let receiver = self.index(to);
        for packet in packets {
            let copies = self.network.carry(&mut self.random, node, receiver);
            match copies.len() {
                0 => self.note("message lost"),
                1 => {}
                _ => self.note("message doubled"),
            }
            for delay in copies {
                let at = self.now + delay;
                let last = self.last_arrival.entry((node, receiver)).or_default();
                let overtaken = at < *last;
                *last = at.max(*last);
                if overtaken {
                    self.note("message overtaken");
                }
                let packet = packet.clone();
                self.put(delay, Item::Packet { from: node, to: receiver, packet });
            }
        }
        Ok(())
    }

    /// Kills a node's agent. What was not committed is lost; a commit under way may have reached
    /// the disk or not.
    pub(super) fn crash(&mut self, node: usize, longest: u64) -> Result<(), String> {
        let reached = chance(&mut self.random, 500);
        let this = &mut self.nodes[node];
        if this.core.take().is_none() {
            return Ok(());
        }
        this.life += 1;
        this.reported.clear();
        this.inbox = super::node::Inbox::default();
        (this.turn_at, this.busy_until) = (None, 0);
        let lost = this.waiting.take().is_some() || (this.committing.is_some() && !reached);
        if let Some((_, writes)) = this.committing.take().filter(|_| reached) {
            self.apply(node, writes)?;
        }
        self.note("crash");
        if lost {
            self.note("write lost in a crash");
        }
        let pause = self.random.random_range(SECOND / 20..longest);
        self.put(pause, Item::Restart { node });
        Ok(())
    }
}
