//! Virtual time and seeded randomness for the whole process.
//!
//! The program defines `clock_gettime` and `getrandom` itself, so that the standard library, tokio, openraft and the cryptographic crates use
//! them without a patch. Before [`start`] both pass the call on to the kernel.
#![expect(unsafe_code, reason = "replaces two functions of the C library")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use dstack_protocol::UnixMillis;

use crate::random::{self, Stream};

/// The true time at the start of every run: 2026-01-01.
pub(crate) const BEGAN: UnixMillis = UnixMillis(1_767_225_600_000);
/// A run that takes more processor time loops, and the kernel ends it. Other work on the machine does not count.
const PROCESSOR_SECONDS_MAX: libc::rlim_t = 300;
/// A run that takes longer in real time is blocked, and `SIGALRM` ends it.
const REAL_SECONDS_MAX: u32 = 1800;

static STARTED: AtomicBool = AtomicBool::new(false);
static ELAPSED_MS: AtomicU64 = AtomicU64::new(0);
/// The shipped code has its own stream, so that its draws do not move those of the simulator.
static SHIPPED: Stream = Stream::new();

pub(crate) fn start(seed: u64) {
    random::SIMULATOR.seed(seed);
    SHIPPED.seed(!seed);
    STARTED.store(true, Relaxed);
    let limit = libc::rlimit { rlim_cur: PROCESSOR_SECONDS_MAX, rlim_max: PROCESSOR_SECONDS_MAX };
    // SAFETY: `limit` is valid for the read.
    unsafe { libc::setrlimit(libc::RLIMIT_CPU, &raw const limit) };
    // SAFETY: `alarm` has no preconditions.
    unsafe { libc::alarm(REAL_SECONDS_MAX) };
}

pub(crate) fn elapsed_ms() -> u64 {
    ELAPSED_MS.load(Relaxed)
}

pub(crate) fn now() -> UnixMillis {
    BEGAN.plus_ms(elapsed_ms())
}

pub(crate) fn advance(ms: u64) {
    ELAPSED_MS.fetch_add(ms, Relaxed);
}

/// The real processor time of this process.
pub(crate) fn processor_ms() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for the write.
    unsafe { libc::syscall(libc::SYS_clock_gettime, libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    (time.tv_sec * 1000 + time.tv_nsec / 1_000_000).unsigned_abs()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, out: *mut libc::timespec) -> libc::c_int {
    if !STARTED.load(Relaxed) {
        // SAFETY: the arguments are the caller's.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, out) } as libc::c_int;
    }
    let ms = now().0.cast_signed();
    // SAFETY: the caller passes a valid pointer.
    unsafe { out.write(libc::timespec { tv_sec: ms / 1000, tv_nsec: ms % 1000 * 1_000_000 }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    if !STARTED.load(Relaxed) {
        // SAFETY: the arguments are the caller's.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    for at in 0..length {
        // SAFETY: the caller's buffer has `length` bytes.
        unsafe { buffer.add(at).write(SHIPPED.draw() as u8) };
    }
    length.cast_signed()
}
