//! Whether this process may use io_uring: found out at start, so that the error says what to change.

use crate::config::Driver;
use io_uring::{IoUring, Probe, opcode};
use std::io;

pub use crate::error::ProbeError;

const DISABLED: &str = "/proc/sys/kernel/io_uring_disabled";

/// An operation that a driver needs: its number and what it is for.
pub type Need = (u8, &'static str);

/// What the glommio driver needs.
pub const FOR_GLOMMIO: &[Need] = &[
    (opcode::Read::CODE, "reads"),
    (opcode::WriteFixed::CODE, "writes from registered buffers"),
    (opcode::OpenAt::CODE, "opening files"),
    (opcode::PollAdd::CODE, "polling sockets"),
    (opcode::Timeout::CODE, "timeouts"),
    (opcode::AsyncCancel::CODE, "cancellation"),
];

/// What the ring driver needs.
pub const FOR_RING: &[Need] = &[
    (opcode::Read::CODE, "reads"),
    (opcode::Write::CODE, "writes"),
    (opcode::PollAdd::CODE, "polling sockets"),
    (opcode::Recv::CODE, "receiving from sockets"),
    (opcode::SendMsg::CODE, "sending to sockets"),
];

/// Operations of io_uring that a driver needs.
pub fn needs(driver: Driver) -> &'static [Need] {
    match driver {
        Driver::Ring => FOR_RING,
        Driver::Glommio => FOR_GLOMMIO,
    }
}

/// Sets a small ring up and looks for the operations that are needed.
///
/// # Errors
/// Says what forbids it, and what to change.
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

/// The sysctl's value; `None` if the kernel has none.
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

    /// For a test that needs io_uring: whether it can't run here. If so, the reason is printed.
    pub fn is_skipped() -> bool {
        use std::io::Write;
        let Err(refusal) = check(FOR_RING) else { return false };
        let test = std::thread::current();
        // `eprintln!` of a test that passes would be hidden.
        let _ = writeln!(
            io::stderr(),
            "{}: skipped what needs io_uring: {refusal}",
            test.name().unwrap_or("a test")
        );
        true
    }

    #[test]
    fn a_missing_operation_is_refused_by_name() {
        if is_skipped() {
            return;
        }
        assert_eq!(check(&[FOR_RING[0], (u8::MAX, "levitation")]), Err(ProbeError::Lacks("levitation")));
    }

    #[test]
    fn every_reason_names_its_knob() {
        let of = |code, disabled| explain(&io::Error::from_raw_os_error(code), disabled).to_string();
        assert!(of(libc::EPERM, Some(2)).contains("kernel.io_uring_disabled"));
        assert!(of(libc::EPERM, Some(0)).contains("seccomp"));
        assert!(of(libc::ENOSYS, None).contains("seccomp"));
        assert!(of(libc::ENOMEM, Some(0)).contains("RLIMIT_MEMLOCK"));
    }
}
