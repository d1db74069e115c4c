//! Test disks that can simulate a power failure. Each is a file system on a loop device, whose backing file is stored
//! on a second such file system.
//!
//! ```text
//!   dir/data        what a node sees: ext4 on loop device 2
//!   dir/outer       ext4 on loop device 1, with inner.img, which backs loop device 2
//!   dir/outer.img   backs loop device 1
//! ```
//! A power failure is simulated by shutting down the *outer* file system. From then on, every write and sync of the
//! inner one fails, and the writes that its device had accepted without a sync are lost, as with a real disk's volatile
//! cache. Shutting down the inner one would lose only what is in its own page cache and journal.
//!
//! The mounts are in a private namespace of the thread that creates them, which its child processes inherit. So the
//! mounts and their loop devices are released however the test ends, even by `kill -9`.

use crate::fixture::{GUARD, temp_dir};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// `EXT4_IOC_SHUTDOWN`, the same number as `XFS_IOC_GOINGDOWN`: `_IOR('X', 125, u32)`.
const SHUTDOWN: libc::c_ulong = 0x8004_587D;
/// The shutdown flag for stopping immediately, without flushing the journal.
const NO_LOG_FLUSH: u32 = 2;

/// A mounted test disk.
pub struct LoopDisk {
    dir: PathBuf,
}

/// Keeps a disk stalled until it is dropped.
pub struct Stall(Child);

impl Drop for Stall {
    fn drop(&mut self) {
        // `wait` first closes the child's standard input, which makes the child unfreeze the file system.
        let _ = self.0.wait();
    }
}

impl LoopDisk {
    /// Creates and mounts a disk in `dir`, with a file system of `mib` MiB. The image is sparse, so it uses space only
    /// as it is written.
    pub fn create(dir: &Path, mib: u64) -> Result<Self, String> {
        let disk = Self { dir: dir.to_path_buf() };
        for part in ["outer", "data"] {
            std::fs::create_dir_all(dir.join(part)).map_err(|error| format!("{}: {error}", dir.display()))?;
        }
        disk.format("outer.img", 2 * mib + 32)?;
        disk.mount_one("outer.img", "outer")?;
        disk.format("outer/inner.img", mib)?;
        disk.mount_one("outer/inner.img", "data")?;
        // The backing file itself must survive a power failure.
        run(Command::new("sync").arg("-f").arg(disk.dir.join("outer")))?;
        Ok(disk)
    }

    /// Returns the directory in which a node should store its data.
    pub fn path(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Simulates a power failure. Anything that has not been synced by now is lost.
    pub fn cut_power(&self) {
        let root = File::open(self.dir.join("outer")).unwrap();
        let flags = NO_LOG_FLUSH;
        // SAFETY: the descriptor is open until the end of the function, and the call only reads one u32 through the
        // pointer to `flags`.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN, &raw const flags) };
        assert_eq!(result, 0, "the file system's shutdown: {}", std::io::Error::last_os_error());
    }

    /// Stalls the disk: its writes wait until the result is dropped.
    pub fn stall(&self) -> Stall {
        // A separate process ends the stall, so that a killed test does not leave a frozen file system behind.
        let script = r#"fsfreeze --freeze "$0" && echo && { timeout 300 cat; fsfreeze --unfreeze "$0"; }"#;
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(self.dir.join("outer")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("the file system is frozen");
        Stall(child)
    }

    /// Remounts the disk after a power failure. All processes that used it must have been killed.
    pub fn restore(&self) {
        for part in ["data", "outer"] {
            let until = Instant::now() + GUARD;
            // The kernel releases a dead process's io_uring, and the files that it holds, only after a short delay.
            while let Err(reason) = run(Command::new("umount").arg(self.dir.join(part))) {
                assert!(Instant::now() < until, "{reason}");
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        self.mount_one("outer.img", "outer").unwrap();
        self.mount_one("outer/inner.img", "data").unwrap();
    }

    fn format(&self, image: &str, mib: u64) -> Result<(), String> {
        let image = self.dir.join(image);
        let file = File::create(&image).map_err(|error| format!("{}: {error}", image.display()))?;
        file.set_len(mib << 20).map_err(|error| format!("{}: {error}", image.display()))?;
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(image))
    }

    fn mount_one(&self, image: &str, at: &str) -> Result<(), String> {
        run(Command::new("mount").args(["-o", "loop"]).arg(self.dir.join(image)).arg(self.dir.join(at)))
    }
}

/// Runs a test in a temporary directory, on a thread with a private mount namespace. If loop devices cannot be mounted,
/// the test is skipped and the reason is printed. With `CI=true` on a machine that has loop devices, it fails instead.
pub fn with_mounts(test: impl FnOnce(&Path) + Send + 'static) {
    let mut dir = temp_dir();
    dir.disable_cleanup(std::env::var("FLOE_KEEP").is_ok());
    let path = dir.path().to_path_buf();
    let body = move || {
        let ready = private_mounts().and_then(|()| LoopDisk::create(&path.join("probe"), 16));
        match ready {
            Ok(_) => test(&path),
            Err(reason) => skip(&reason),
        }
    };
    // Remove the directory only after the thread has ended, when nothing is mounted in it any more.
    if let Err(panic) = std::thread::spawn(body).join() {
        std::panic::resume_unwind(panic);
    }
}

fn skip(reason: &str) {
    let is_required = std::env::var("CI").is_ok_and(|ci| ci == "true") && Path::new("/dev/loop0").exists();
    assert!(!is_required, "loop devices can't be used, which CI must be able to: {reason}");
    println!("skipped, loop devices can't be used here: {reason}");
}

/// Moves this thread into a private mount namespace.
fn private_mounts() -> Result<(), String> {
    // SAFETY: it changes what this thread sees of the file system, and touches no memory.
    match unsafe { libc::unshare(libc::CLONE_NEWNS) } {
        0 => run(Command::new("mount").args(["--make-rprivate", "/"])),
        _ => Err(format!("cannot create a mount namespace: {}", std::io::Error::last_os_error())),
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let name = format!("{command:?}");
    let output = command.output().map_err(|error| format!("{name}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(())
}
