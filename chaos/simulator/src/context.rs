//! Switches between a simulation's threads in user space, which is several times faster than the kernel does it.
//!
//! Each thread is still created by the C library, and so has its own stack and thread-local variables. Its kernel
//! thread then saves its context and sleeps on a spare stack. One kernel thread runs all saved contexts in turn.
//! When a thread ends, its own kernel thread takes the context back and exits.

#![expect(unsafe_code, unsafe_op_in_unsafe_fn, reason = "it switches stacks")]

use std::cell::{Cell, UnsafeCell};
use std::mem::MaybeUninit;

use crate::scheduler::{self, Signal};

const SPARE_STACK_BYTES: usize = 16 << 10;

/// The registers of a thread that does not run. It must not move, as they point into it.
pub(crate) struct Context {
    registers: UnsafeCell<libc::ucontext_t>,
    spare_stack: UnsafeCell<MaybeUninit<[u8; SPARE_STACK_BYTES]>>,
    is_lent: Signal,
    is_returned: Signal,
    /// A thread that has ended by switching to this one. Its stack is in use until the switch is complete.
    ended: Cell<Option<&'static Self>>,
}

// SAFETY: only the thread whose turn it is uses the cells, or their own kernel thread as ordered by the signals.
unsafe impl Sync for Context {}

impl Context {
    /// Whether user space may set the thread pointer.
    pub(crate) fn is_supported() -> bool {
        const HWCAP2_FSGSBASE: u64 = 2;
        // SAFETY: this takes no pointer.
        cfg!(target_arch = "x86_64")
            && unsafe { libc::getauxval(libc::AT_HWCAP2) } & HWCAP2_FSGSBASE != 0
    }

    pub(crate) fn new() -> &'static Self {
        Box::leak(Box::new(Self {
            // SAFETY: it consists of integers and raw pointers.
            registers: unsafe { std::mem::zeroed() },
            spare_stack: UnsafeCell::new(MaybeUninit::uninit()),
            is_lent: Signal::default(),
            is_returned: Signal::default(),
            ended: Cell::new(None),
        }))
    }

    /// Puts the calling kernel thread to sleep. Returns on the shared one, in the thread's first turn.
    ///
    /// # Safety
    /// This must be the context of the current thread, which has not run yet.
    pub(crate) unsafe fn lend(&self) {
        extern "C" fn sleep() {
            let context = scheduler::current().and_then(|me| me.context).expect("it has one");
            context.is_lent.give();
            context.is_returned.take();
            // SAFETY: the thread has saved its registers for the last time, and has left its stack.
            unsafe { libc::setcontext(context.registers.get()) };
        }
        let mut sleeper = MaybeUninit::<libc::ucontext_t>::zeroed();
        let sleeper = sleeper.as_mut_ptr();
        libc::getcontext(sleeper);
        (*sleeper).uc_stack.ss_sp = self.spare_stack.get().cast();
        (*sleeper).uc_stack.ss_size = SPARE_STACK_BYTES;
        // A signal handler would share the thread-local variables with the running thread.
        libc::sigfillset(&raw mut (*sleeper).uc_sigmask);
        libc::makecontext(sleeper, sleep, 0);
        self.swap(sleeper);
    }

    /// Blocks until a new thread has saved its context.
    pub(crate) fn await_lent(&self) {
        self.is_lent.take();
    }

    /// Runs `next`, and returns in this thread's next turn.
    ///
    /// # Safety
    /// This must be the context of the running thread, and `next` that of a waiting one.
    pub(crate) unsafe fn switch(&self, next: &Self) {
        self.swap(next.registers.get());
    }

    /// Runs `next`, and returns on this thread's own kernel thread.
    ///
    /// # Safety
    /// As for [`Self::switch`], and the context must have been lent.
    pub(crate) unsafe fn leave(&'static self, next: &Self) {
        next.ended.set(Some(self));
        self.switch(next);
    }

    unsafe fn swap(&self, next: *const libc::ucontext_t) {
        // The C library's contexts leave out the thread pointer, which locates the thread-local variables.
        #[cfg(target_arch = "x86_64")]
        let pointer: usize;
        #[cfg(target_arch = "x86_64")]
        std::arch::asm!("rdfsbase {}", out(reg) pointer, options(nostack));
        libc::swapcontext(self.registers.get(), next);
        #[cfg(target_arch = "x86_64")]
        std::arch::asm!("wrfsbase {}", in(reg) pointer, options(nostack));
        if let Some(ended) = self.ended.take() {
            ended.is_returned.give();
        }
    }
}
