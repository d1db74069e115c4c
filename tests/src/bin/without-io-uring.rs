//! Runs a command under a seccomp filter that forbids io_uring, as the default profiles of Docker and containerd do.
//!
//! ```text
//! without-io-uring cargo test --workspace
//! ```

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use std::error::Error;
use std::os::unix::process::CommandExt;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    let mut words = std::env::args_os().skip(1);
    let program = words.next().ok_or("name a command: without-io-uring PROGRAM [ARGUMENT]...")?;
    let calls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
    let rules = calls.map(|call| (call, Vec::new()));
    let refusal = SeccompAction::Errno(libc::EPERM as u32);
    let filter =
        SeccompFilter::new(rules.into(), SeccompAction::Allow, refusal, std::env::consts::ARCH.try_into()?)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?;
    let error = Command::new(&program).args(words).exec();
    Err(format!("starting {}: {error}", program.display()).into())
}
