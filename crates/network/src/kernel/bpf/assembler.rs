//! Writes BPF instructions (RFC 9669), with labels for jumps. Pure.

use std::os::fd::{AsRawFd as _, OwnedFd};

/// `struct bpf_insn` on a little-endian machine: the operation, the source and destination registers in four bits
/// each, the offset, and the constant.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct Instruction(pub(crate) u8, pub(crate) u8, pub(crate) i16, pub(crate) i32);

/// A call takes its arguments in `R1` to `R5`, which it destroys, and returns its result in `R0`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Register {
    R0,
    R1,
    R2,
    R3,
    R4,
    R5,
    R6,
    R7,
    R8,
    R9,
    /// The end of the stack.
    Frame,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operand {
    Value(Register),
    Constant(i32),
    /// The address at an offset from a register's. Only for [`Assembler::set`] and calls.
    Address(Register, i16),
    /// A map's descriptor. Only for [`Assembler::set`] and calls.
    Map(i32),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Add = 0x00,
    Or = 0x40,
    And = 0x50,
    ShiftLeft = 0x60,
    ShiftRight = 0x70,
}

/// Comparisons are unsigned.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Condition {
    Equal = 0x10,
    Greater = 0x20,
    NotEqual = 0x50,
    AtMost = 0xb0,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Size {
    U32 = 0x00,
    U16 = 0x08,
    U8 = 0x10,
    U64 = 0x18,
}

/// The kernel's functions (bpf-helpers(7)).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Helper {
    MapLookupElem = 1,
    SkbStoreBytes = 9,
    L3CsumReplace = 10,
    L4CsumReplace = 11,
    SkbLoadBytes = 26,
    CsumDiff = 28,
    RingbufReserve = 131,
    RingbufSubmit = 132,
    RingbufDiscard = 133,
    RedirectNeigh = 152,
}

/// A place in a program, which is named before it is reached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Label(usize);

#[derive(Debug, Default)]
pub(crate) struct Assembler {
    code: Vec<Instruction>,
    /// The indices of the jumps to each label.
    jumps: Vec<Vec<usize>>,
}

impl Operand {
    pub(crate) fn map(map: &OwnedFd) -> Self {
        Self::Map(map.as_raw_fd())
    }
}

impl Assembler {
    pub(crate) fn finish(self) -> Vec<Instruction> {
        assert!(self.jumps.iter().all(Vec::is_empty), "a label is missing, or a jump goes back");
        self.code
    }

    pub(crate) fn label(&mut self) -> Label {
        self.jumps.push(Vec::new());
        Label(self.jumps.len() - 1)
    }

    /// Makes the jumps to this label lead to the next instruction.
    pub(crate) fn place(&mut self, label: Label) {
        for jump in std::mem::take(&mut self.jumps[label.0]) {
            let distance = self.code.len() - jump - 1;
            self.code[jump].2 = distance.try_into().expect("programs are short");
        }
    }

    pub(crate) fn set(&mut self, to: Register, from: Operand) {
        match from {
            Operand::Address(base, offset) => {
                self.set(to, Operand::Value(base));
                self.apply(to, Operation::Add, Operand::Constant(offset.into()));
            }
            // Source 1 marks the constant as a map. The instruction has twice the usual length.
            Operand::Map(fd) => {
                self.emit(0x18, to, Register::R1, 0, fd);
                self.code.push(Instruction(0, 0, 0, 0));
            }
            _ => self.binary(0xb7, to, from),
        }
    }

    pub(crate) fn apply(&mut self, to: Register, operation: Operation, operand: Operand) {
        self.binary(0x07 | operation as u8, to, operand);
    }

    /// Converts the lowest 16 or 32 bits between the network's byte order and the machine's, and clears the rest.
    pub(crate) fn swap_bytes(&mut self, register: Register, bits: i32) {
        self.emit(0xdc, register, Register::R0, 0, bits);
    }

    pub(crate) fn load(&mut self, to: Register, size: Size, base: Register, offset: i16) {
        self.emit(0x61 | size as u8, to, base, offset, 0);
    }

    pub(crate) fn store(&mut self, size: Size, base: Register, offset: i16, from: Register) {
        self.emit(0x63 | size as u8, base, from, offset, 0);
    }

    /// Atomically replaces the 64 bits at `address` if they equal `R0`, which gets what they were.
    pub(crate) fn compare_and_swap(&mut self, address: Register, new: Register) {
        self.emit(0xdb, address, new, 0, 0xf1);
    }

    pub(crate) fn jump(&mut self, to: Label) {
        self.jumps[to.0].push(self.code.len());
        self.code.push(Instruction(0x05, 0, 0, 0));
    }

    pub(crate) fn jump_if(&mut self, left: Register, test: Condition, right: Operand, to: Label) {
        self.jumps[to.0].push(self.code.len());
        self.binary(0x05 | test as u8, left, right);
    }

    pub(crate) fn call(&mut self, helper: Helper, arguments: &[Operand]) {
        use Register::{R1, R2, R3, R4, R5};
        for (register, argument) in [R1, R2, R3, R4, R5].into_iter().zip(arguments) {
            self.set(register, *argument);
        }
        self.code.push(Instruction(0x85, 0, 0, helper as i32));
    }

    pub(crate) fn exit(&mut self, result: Operand) {
        self.set(Register::R0, result);
        self.code.push(Instruction(0x95, 0, 0, 0));
    }

    fn binary(&mut self, code: u8, left: Register, right: Operand) {
        match right {
            Operand::Value(right) => self.emit(code | 0x08, left, right, 0, 0),
            Operand::Constant(right) => self.emit(code, left, Register::R0, 0, right),
            Operand::Address(..) | Operand::Map(_) => unreachable!("it has to be in a register"),
        }
    }

    fn emit(&mut self, code: u8, to: Register, from: Register, offset: i16, constant: i32) {
        self.code.push(Instruction(code, (from as u8) << 4 | to as u8, offset, constant));
    }
}
