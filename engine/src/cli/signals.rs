//! Synchronous handling of SIGINT and SIGTERM: the signals are blocked, and a thread waits for them. This is the
//! only unsafe code in the `floe` command.

use std::io;
use std::time::Duration;

/// The blocked stop signals, SIGINT and SIGTERM.
pub struct StopSignals(libc::sigset_t);

impl StopSignals {
    /// Blocks the two signals. This must be called before any other thread is started, because threads inherit the
    /// signal mask.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn block() -> io::Result<Self> {
        // Restore the default dispositions first. A shell starts background jobs with SIGINT ignored, and an
        // ignored signal may not reach a thread that waits for it.
        // SAFETY: all-zero bytes are a valid sigset_t, which sigemptyset and sigaddset then fill; the set
        // lives across all calls, and no old mask is asked for. `signal` takes no pointers.
        unsafe {
            libc::signal(libc::SIGINT, libc::SIG_DFL);
            libc::signal(libc::SIGTERM, libc::SIG_DFL);
            let mut set: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut set);
            libc::sigaddset(&raw mut set, libc::SIGINT);
            libc::sigaddset(&raw mut set, libc::SIGTERM);
            match libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) {
                0 => Ok(Self(set)),
                error => Err(io::Error::from_raw_os_error(error)),
            }
        }
    }

    /// Waits for one of the signals and returns its name.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn wait(&self) -> io::Result<&'static str> {
        let mut signal = 0;
        // SAFETY: the set was filled by `block`, and the signal's number is written to a live integer.
        match unsafe { libc::sigwait(&raw const self.0, &raw mut signal) } {
            0 if signal == libc::SIGINT => Ok("SIGINT"),
            0 => Ok("SIGTERM"),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }

    /// Waits up to `limit` for one of the signals, and returns its name if one arrived.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn wait_for(&self, limit: Duration) -> io::Result<Option<&'static str>> {
        let limit = libc::timespec {
            tv_sec: limit.as_secs().try_into().map_err(io::Error::other)?,
            tv_nsec: limit.subsec_nanos().into(),
        };
        // SAFETY: the set was filled by `block`; it and the limit live across the call, and nothing else is asked for.
        match unsafe { libc::sigtimedwait(&raw const self.0, std::ptr::null_mut(), &raw const limit) } {
            libc::SIGINT => Ok(Some("SIGINT")),
            libc::SIGTERM => Ok(Some("SIGTERM")),
            _ => match io::Error::last_os_error() {
                error if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINTR)) => Ok(None),
                error => Err(error),
            },
        }
    }
}

/// Ignores SIGHUP. Tools send it to request a reload of files, which a node does automatically.
pub fn ignore_hangup() {
    // SAFETY: no pointers. It fails only for a number that is no signal.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// Sends SIGTERM to a process. An error means that it has already exited.
pub fn terminate(process: u32) -> io::Result<()> {
    let process = libc::pid_t::try_from(process).map_err(io::Error::other)?;
    // SAFETY: no pointers.
    match unsafe { libc::kill(process, libc::SIGTERM) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
