//! Checks at startup whether this process may use io_uring, so that the error can say what to change.

use crate::config::Driver;
use io_uring::{IoUring, Probe, opcode};
use std::io;

pub use crate::error::ProbeError;

const DISABLED: &str = "/proc/sys/kernel/io_uring_disabled";

/// An io_uring operation that a driver needs: its opcode and a description for error messages.
pub type Need = (u8, &'static str);

/// The operations that the glommio driver needs.
pub const FOR_GLOMMIO: &[Need] = &[
    (opcode::Read::CODE, "reads"),
    (opcode::WriteFixed::CODE, "writes from registered buffers"),
    (opcode::OpenAt::CODE, "opening files"),
    (opcode::PollAdd::CODE, "polling sockets"),
    (opcode::Timeout::CODE, "timeouts"),
    (opcode::AsyncCancel::CODE, "cancellation"),
];

/// The operations that the ring driver needs.
pub const FOR_RING: &[Need] = &[
    (opcode::Read::CODE, "reads"),
    (opcode::Write::CODE, "writes"),
    (opcode::PollAdd::CODE, "polling sockets"),
    (opcode::Recv::CODE, "receiving from sockets"),
    (opcode::SendMsg::CODE, "sending to sockets"),
];

/// Returns the io_uring operations that a driver needs.
pub fn needs(driver: Driver) -> &'static [Need] {
    match driver {
        Driver::Ring => FOR_RING,
        Driver::Glommio => FOR_GLOMMIO,
    }
}

/// Sets up a small ring and checks that it supports the given operations.
///
/// # Errors
/// Fails if io_uring is unavailable or lacks an operation. The error says why, and what to change.
pub fn check(needs: &[Need]) -> Result<(), ProbeError> {
    let ring = IoUring::new(4).map_err(|error| explain(&error, disabled()))?;
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe).map_err(|error| explain(&error, disabled()))?;
    if !ring.params().is_feature_ext_arg() {
        return Err(ProbeError::Lacks("waiting with a time limit"));
    }
    match needs.iter().find(|(code, _)| !probe.is_supported(*code)) {
        Some((_, name)) => Err(ProbeError::Lacks(name)),
        None => Ok(()),
    }
}

/// Explains why a core's ring cannot be set up. The result wraps a [`ProbeError`].
pub(super) fn ring_error(error: &io::Error) -> io::Error {
    io::Error::other(explain(error, disabled()))
}

/// Returns the value of the `kernel.io_uring_disabled` sysctl, or `None` if the kernel does not have it.
#[allow(clippy::disallowed_methods, reason = "this is not in the data directory")]
fn disabled() -> Option<u8> {
    std::fs::read_to_string(DISABLED).ok()?.trim().parse().ok()
}

fn explain(error: &io::Error, disabled: Option<u8>) -> ProbeError {
    match (error.raw_os_error(), disabled) {
        (Some(libc::EPERM | libc::EACCES), Some(value)) if value > 0 => ProbeError::Disabled(value),
        (Some(libc::EPERM | libc::EACCES), _) => ProbeError::Forbidden,
        (Some(libc::ENOSYS), _) => ProbeError::Missing,
        (Some(libc::ENOMEM), _) => ProbeError::LockedMemory,
        _ => ProbeError::Other(error.to_string()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Whether a test that needs io_uring has to be skipped. If so, prints the reason.
    pub fn is_skipped() -> bool {
        use std::io::Write;
        let Err(rejection) = check(FOR_RING) else { return false };
        let test = std::thread::current();
        // The test harness would hide the output of `eprintln!` in a passing test.
        let _ = writeln!(
            io::stderr(),
            "{}: skipped what needs io_uring: {rejection}",
            test.name().unwrap_or("a test")
        );
        true
    }

    #[test]
    fn probe_names_the_missing_io_uring_operation() {
        if is_skipped() {
            return;
        }
        assert_eq!(check(&[FOR_RING[0], (u8::MAX, "levitation")]), Err(ProbeError::Lacks("levitation")));
    }

    #[test]
    fn each_probe_error_names_the_setting_to_change() {
        let of = |code, disabled| explain(&io::Error::from_raw_os_error(code), disabled).to_string();
        assert!(of(libc::EPERM, Some(2)).contains("kernel.io_uring_disabled"));
        assert!(of(libc::EPERM, Some(0)).contains("seccomp"));
        assert!(of(libc::ENOSYS, None).contains("seccomp"));
        assert!(of(libc::ENOMEM, Some(0)).contains("RLIMIT_MEMLOCK"));
    }
}
