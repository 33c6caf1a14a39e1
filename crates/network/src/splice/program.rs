//! The filter that forwards spliced segments, and the formats that it shares with the agent. Pure.
//!
//! It forwards only the segment that is next in its stream and has nothing but data, an acknowledgement and a
//! timestamp, and only if the ring has a copy. It marks every other packet of a known connection to be held.

use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;

use crate::kernel::bpf::assembler::Condition::{AtMost, Equal, Greater, NotEqual};
use crate::kernel::bpf::assembler::Operand::{self, Address, Constant, Value};
use crate::kernel::bpf::assembler::Operation::{Add, And, Or, ShiftLeft, ShiftRight};
use crate::kernel::bpf::assembler::Register::{self, Frame, R0, R1, R2, R3, R6, R7, R8, R9};
use crate::kernel::bpf::assembler::Size::{self, U8, U16, U32, U64};
use crate::kernel::bpf::assembler::{Assembler, Helper, Instruction, Label};
use crate::kernel::repair::Snapshot;
use crate::rules::HELD_MARK;

pub(super) const KEY_WORDS: usize = 4;
pub(super) const RULE_WORDS: usize = 11;
/// The rule that has all packets held.
pub(super) const HOLD: [u32; RULE_WORDS] = [0; RULE_WORDS];

/// The offsets in a rule.
mod rule {
    pub(super) const TAG: i16 = 0;
    pub(super) const SLOT: i16 = 4;
    /// The new addresses and ports, in three words.
    pub(super) const ENDS: i16 = 8;
    pub(super) const SEQUENCE_SHIFT: i16 = 20;
    pub(super) const ACK_SHIFT: i16 = 24;
    pub(super) const TIMESTAMP: i16 = 28;
    pub(super) const SENDER_SCALE: i16 = 32;
    pub(super) const RECEIVER_SCALE: i16 = 36;
    pub(super) const INTERFACE: i16 = 40;
}

/// The offsets in a record.
mod record {
    pub(super) const TAG: i16 = 0;
    pub(super) const LENGTH: i16 = 4;
    pub(super) const ACK: i16 = 8;
    pub(super) const WINDOW: i16 = 12;
    pub(super) const DATA: i16 = 16;
}

/// The offsets in an IPv4 header without options and the TCP header behind it.
mod header {
    pub(super) const TOTAL_LENGTH: i16 = 2;
    pub(super) const FRAGMENT: i16 = 6;
    pub(super) const PROTOCOL: i16 = 9;
    pub(super) const IP_CHECKSUM: i16 = 10;
    /// The addresses, which the ports follow.
    pub(super) const ENDS: i16 = 12;
    pub(super) const TCP: i16 = 20;
    pub(super) const SEQUENCE: i16 = 24;
    pub(super) const ACK: i16 = 28;
    pub(super) const FLAGS: i16 = 32;
    pub(super) const WINDOW: i16 = 34;
    pub(super) const TCP_CHECKSUM: i16 = 36;
    pub(super) const OPTIONS: i16 = 40;
    pub(super) const TIMESTAMP: i16 = 44;
    pub(super) const ECHO: i16 = 48;
    pub(super) const END: i16 = 52;
}

/// The offsets in `struct __sk_buff`.
mod packet {
    pub(super) const LENGTH: i16 = 0;
    pub(super) const MARK: i16 = 8;
    pub(super) const PROTOCOL: i16 = 16;
    pub(super) const INTERFACE: i16 = 40;
}

// The variables on the stack.
const OLD: i16 = -56;
const NEW: i16 = -112;
const KEY: i16 = -128;
/// The address of the stream's position, and the value that it has to have.
const POSITION: i16 = -136;
const EXPECTED: i16 = -144;
const EXIT_INTERFACE: i16 = -152;

const PACKET: Register = R6;
const RULE: Register = R7;
/// Of the data.
const LENGTH: Register = R8;
const RECORD: Register = R9;

const ETHERNET_BYTES: i16 = 14;
/// A record's size has to be a constant, so there are several.
const CAPACITIES: [i32; 7] = [48, 176, 496, 1520, 4080, 16_368, 65_520];
const NO_WAKEUP: Operand = Constant(1);
const PSEUDO_HEADER: i32 = 0x10;
const TCX_NEXT: Operand = Constant(-1);
const TCX_DROP: Operand = Constant(2);

/// A segment that was forwarded.
#[derive(Debug)]
pub(super) struct Record<'a> {
    pub(super) tag: u32,
    /// As its sender wrote it.
    pub(super) ack: u32,
    /// In bytes.
    pub(super) window: u32,
    pub(super) data: &'a [u8],
}

impl<'a> Record<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let from = |offset: i16| bytes.get(usize::try_from(offset).ok()?..);
        let word = |offset| Some(u32::from_ne_bytes(*from(offset)?.first_chunk()?));
        Some(Self {
            tag: word(record::TAG)?,
            ack: word(record::ACK)?,
            window: word(record::WINDOW)?,
            data: from(record::DATA)?.get(..word(record::LENGTH)? as usize)?,
        })
    }
}

/// The words of a header that name a packet's sender and receiver.
fn ends(from: SocketAddrV4, to: SocketAddrV4) -> [u32; 3] {
    let ports = u32::from(from.port()) << 16 | u32::from(to.port());
    [from.ip().to_bits(), to.ip().to_bits(), ports].map(u32::to_be)
}

pub(super) fn key(interface: u32, [from, to]: [SocketAddrV4; 2]) -> [u32; KEY_WORDS] {
    let [from, to, ports] = ends(from, to);
    [interface, from, to, ports]
}

/// Sends what arrives for one socket as if the other did. The tag, which is not 0, names the stream in its records,
/// and the slot has its [`position`].
pub(super) fn rule(tag: u32, slot: u32, from: &Snapshot, to: &Snapshot) -> [u32; RULE_WORDS] {
    let [source, destination, ports] = ends(to.local, to.peer);
    [
        tag,
        slot,
        source,
        destination,
        ports,
        to.sent.wrapping_sub(from.received),
        to.received.wrapping_sub(from.sent),
        to.timestamp.to_be(),
        from.peer_scale,
        to.own_scale,
        to.interface,
    ]
}

/// The value of a slot that lets the segment with this sequence number pass. 0 lets none pass.
pub(super) fn position(tag: u32, sequence: u32) -> u64 {
    u64::from(tag) << 32 | u64::from(sequence)
}

pub(super) fn assemble(rules: &OwnedFd, positions: &OwnedFd, ring: &OwnedFd) -> Vec<Instruction> {
    let mut code = Assembler::default();
    let [unknown, hold, lose] = [(); 3].map(|()| code.label());
    code.set(PACKET, Value(R1));
    find_rule(&mut code, rules, unknown);
    check_header(&mut code, hold);
    check_position(&mut code, positions, hold);
    translate(&mut code);
    copy_and_advance(&mut code, ring, hold);
    rewrite(&mut code, lose);
    code.load(R1, U32, Frame, EXIT_INTERFACE);
    code.call(Helper::RedirectNeigh, &[Value(R1), Constant(0), Constant(0), Constant(0)]);
    code.exit(Value(R0));

    code.place(hold);
    code.set(R1, Constant(HELD_MARK));
    code.store(U32, PACKET, packet::MARK, R1);
    code.place(unknown);
    code.exit(TCX_NEXT);
    // It counts as forwarded, and is repeated like any segment that a link has lost.
    code.place(lose);
    code.exit(TCX_DROP);
    code.finish()
}

fn constant(value: i16) -> Operand {
    Constant(value.into())
}

/// Calls a helper that returns 0 unless it fails.
fn call_or(code: &mut Assembler, helper: Helper, arguments: &[Operand], failed: Label) {
    code.call(helper, arguments);
    code.jump_if(R0, NotEqual, Constant(0), failed);
}

/// Copies the start of the packet's IP header to the stack.
fn read_header(code: &mut Assembler, to: i16, length: i16, failed: Label) {
    let arguments = [Value(PACKET), constant(ETHERNET_BYTES), Address(Frame, to), constant(length)];
    call_or(code, Helper::SkbLoadBytes, &arguments, failed);
}

/// Loads a number from the original header.
fn field(code: &mut Assembler, to: Register, size: Size, offset: i16) {
    code.load(to, size, Frame, OLD + offset);
    match size {
        U16 => code.swap_bytes(to, 16),
        U32 => code.swap_bytes(to, 32),
        U8 | U64 => {}
    }
}

fn copy_word(code: &mut Assembler, from: (Register, i16), to: (Register, i16)) {
    code.load(R1, U32, from.0, from.1);
    code.store(U32, to.0, to.1, R1);
}

fn find_rule(code: &mut Assembler, rules: &OwnedFd, unknown: Label) {
    code.load(R1, U32, PACKET, packet::PROTOCOL);
    code.jump_if(R1, NotEqual, Constant(0x0800_u16.to_be().into()), unknown);
    read_header(code, OLD, header::TCP, unknown);
    field(code, R1, U8, header::PROTOCOL);
    code.jump_if(R1, NotEqual, Constant(6), unknown);
    copy_word(code, (PACKET, packet::INTERFACE), (Frame, KEY));
    copy_word(code, (Frame, OLD + header::ENDS), (Frame, KEY + 4));
    copy_word(code, (Frame, OLD + header::ENDS + 4), (Frame, KEY + 8));
    // The ports may come behind IP options.
    field(code, R2, U8, 0);
    code.apply(R2, And, Constant(15));
    code.apply(R2, ShiftLeft, Constant(2));
    code.apply(R2, Add, constant(ETHERNET_BYTES));
    let ports = [Value(PACKET), Value(R2), Address(Frame, KEY + 12), Constant(4)];
    call_or(code, Helper::SkbLoadBytes, &ports, unknown);
    code.call(Helper::MapLookupElem, &[Operand::map(rules), Address(Frame, KEY)]);
    code.jump_if(R0, Equal, Constant(0), unknown);
    code.set(RULE, Value(R0));
}

fn check_header(code: &mut Assembler, hold: Label) {
    read_header(code, OLD, header::END, hold);
    read_header(code, NEW, header::END, hold);
    let expected = [
        // Version 4, without options.
        (U8, 0, 0xff, 0x45),
        (U16, header::FRAGMENT, 0x3fff, 0),
        // A header of eight words, with `ACK` and perhaps `PSH`.
        (U16, header::FLAGS, 0xfff7, 0x8010),
        // Two bytes of padding, and a timestamp.
        (U32, header::OPTIONS, -1, 0x0101_080a),
    ];
    for (size, offset, mask, value) in expected {
        field(code, R1, size, offset);
        code.apply(R1, And, Constant(mask));
        code.jump_if(R1, NotEqual, Constant(value), hold);
    }
    code.load(LENGTH, U32, PACKET, packet::LENGTH);
    code.apply(LENGTH, Add, constant(-ETHERNET_BYTES));
    field(code, R1, U16, header::TOTAL_LENGTH);
    code.jump_if(R1, NotEqual, Value(LENGTH), hold);
    code.apply(LENGTH, Add, constant(-header::END));
}

/// Checking before the record is reserved keeps a stream's records in order.
fn check_position(code: &mut Assembler, positions: &OwnedFd, hold: Label) {
    code.call(Helper::MapLookupElem, &[Operand::map(positions), Address(RULE, rule::SLOT)]);
    code.jump_if(R0, Equal, Constant(0), hold);
    code.store(U64, Frame, POSITION, R0);
    code.load(R1, U32, RULE, rule::TAG);
    code.jump_if(R1, Equal, Constant(0), hold);
    code.apply(R1, ShiftLeft, Constant(32));
    field(code, R2, U32, header::SEQUENCE);
    code.apply(R1, Or, Value(R2));
    code.store(U64, Frame, EXPECTED, R1);
    code.load(R2, U64, R0, 0);
    code.jump_if(R1, NotEqual, Value(R2), hold);
}

/// Leaves the sender's window in `R2`, in bytes.
fn window(code: &mut Assembler) {
    field(code, R2, U16, header::WINDOW);
    code.load(R1, U32, RULE, rule::SENDER_SCALE);
    code.apply(R2, ShiftLeft, Value(R1));
}

/// Writes the new header to the stack.
fn translate(code: &mut Assembler) {
    for offset in [0, 4, 8] {
        copy_word(code, (RULE, rule::ENDS + offset), (Frame, NEW + header::ENDS + offset));
    }
    for (number, shift) in
        [(header::SEQUENCE, rule::SEQUENCE_SHIFT), (header::ACK, rule::ACK_SHIFT)]
    {
        field(code, R1, U32, number);
        code.load(R2, U32, RULE, shift);
        code.apply(R1, Add, Value(R2));
        code.swap_bytes(R1, 32);
        code.store(U32, Frame, NEW + number, R1);
    }
    let fits = code.label();
    window(code);
    code.load(R1, U32, RULE, rule::RECEIVER_SCALE);
    code.apply(R2, ShiftRight, Value(R1));
    code.jump_if(R2, AtMost, Constant(0xffff), fits);
    code.set(R2, Constant(0xffff));
    code.place(fits);
    code.swap_bytes(R2, 16);
    code.store(U16, Frame, NEW + header::WINDOW, R2);
    // A receiver only requires that timestamps do not go back. Linux takes an echo of 0 for none.
    copy_word(code, (RULE, rule::TIMESTAMP), (Frame, NEW + header::TIMESTAMP));
    code.set(R1, Constant(0));
    code.store(U32, Frame, NEW + header::ECHO, R1);
    copy_word(code, (RULE, rule::INTERFACE), (Frame, EXIT_INTERFACE));
}

/// Advancing the position commits the segment. It fails if the agent has stopped the stream, and so may have given
/// the rule's memory to another: the rule must not be read afterwards.
fn copy_and_advance(code: &mut Assembler, ring: &OwnedFd, hold: Label) {
    let [reserve, copied, discard, done] = [(); 4].map(|()| code.label());
    for capacity in CAPACITIES {
        code.set(R2, Constant(capacity + i32::from(record::DATA)));
        code.jump_if(LENGTH, AtMost, Constant(capacity), reserve);
    }
    code.jump(hold);
    code.place(reserve);
    code.call(Helper::RingbufReserve, &[Operand::map(ring), Value(R2), Constant(0)]);
    code.jump_if(R0, Equal, Constant(0), hold);
    code.set(RECORD, Value(R0));
    copy_word(code, (RULE, rule::TAG), (RECORD, record::TAG));
    code.store(U32, RECORD, record::LENGTH, LENGTH);
    field(code, R1, U32, header::ACK);
    code.store(U32, RECORD, record::ACK, R1);
    window(code);
    code.store(U32, RECORD, record::WINDOW, R2);
    // Older verifiers learn no lower bound from a test for equality.
    let has_data = code.label();
    code.jump_if(LENGTH, Greater, Constant(0), has_data);
    code.jump(copied);
    code.place(has_data);
    let start = constant(ETHERNET_BYTES + header::END);
    let data = [Value(PACKET), start, Address(RECORD, record::DATA), Value(LENGTH)];
    call_or(code, Helper::SkbLoadBytes, &data, discard);
    code.place(copied);

    // The sequence number wraps, and the tag stays.
    code.load(R0, U64, Frame, EXPECTED);
    code.set(R1, Value(R0));
    code.apply(R1, ShiftRight, Constant(32));
    code.apply(R1, ShiftLeft, Constant(32));
    code.set(R2, Value(R0));
    code.apply(R2, Add, Value(LENGTH));
    code.apply(R2, ShiftLeft, Constant(32));
    code.apply(R2, ShiftRight, Constant(32));
    code.apply(R2, Or, Value(R1));
    code.set(R3, Value(R0));
    code.load(R1, U64, Frame, POSITION);
    code.compare_and_swap(R1, R2);
    code.jump_if(R0, Equal, Value(R3), done);
    code.place(discard);
    code.call(Helper::RingbufDiscard, &[Value(RECORD), NO_WAKEUP]);
    code.jump(hold);
    code.place(done);
    code.call(Helper::RingbufSubmit, &[Value(RECORD), NO_WAKEUP]);
}

/// Puts the new header into the packet, and corrects the checksums, which a device may have yet to finish.
fn rewrite(code: &mut Assembler, lose: Label) {
    let start = constant(ETHERNET_BYTES);
    let new = [Value(PACKET), start, Address(Frame, NEW), constant(header::END), Constant(0)];
    call_or(code, Helper::SkbStoreBytes, &new, lose);
    let difference = |code: &mut Assembler, from: i16, to: i16| {
        let [old, new] = [OLD, NEW].map(|copy| Address(Frame, copy + from));
        let length = constant(to - from);
        code.call(Helper::CsumDiff, &[old, length, new, length, Constant(0)]);
        code.set(R9, Value(R0));
    };
    let correct = |code: &mut Assembler, helper, checksum: i16, flags| {
        let checksum = constant(ETHERNET_BYTES + checksum);
        let arguments = [Value(PACKET), checksum, Constant(0), Value(R9), Constant(flags)];
        call_or(code, helper, &arguments, lose);
    };
    difference(code, header::ENDS, header::TCP);
    correct(code, Helper::L3CsumReplace, header::IP_CHECKSUM, 0);
    correct(code, Helper::L4CsumReplace, header::TCP_CHECKSUM, PSEUDO_HEADER);
    difference(code, header::TCP, header::END);
    correct(code, Helper::L4CsumReplace, header::TCP_CHECKSUM, 0);
}
