//! Identifies the machine and the source commit for a report.

use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::Command;

/// A description of the machine that runs the benchmark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The model name of the first CPU.
    pub cpu: String,
    /// The number of CPUs that this process may use.
    pub cores: usize,
    /// The kernel release.
    pub kernel: String,
    /// The total amount of memory.
    pub memory_bytes: u64,
    /// File system and device of the data directory.
    pub disk: Disk,
}

/// The storage that holds the data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Type of the file system.
    pub file_system: String,
    /// The mounted device.
    pub device: String,
}

impl Disk {
    /// Whether the file system is in memory, so that syncs cost nothing.
    pub fn is_memory(&self) -> bool {
        matches!(self.file_system.as_str(), "tmpfs" | "ramfs")
    }
}

impl Machine {
    /// Describes this machine, with the disk that holds `dir`.
    pub fn this(dir: &Path) -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let cpu =
            field(&read("/proc/cpuinfo"), "model name").unwrap_or_else(|| std::env::consts::ARCH.into());
        let memory = field(&read("/proc/meminfo"), "MemTotal").unwrap_or_default();
        let memory_kib: u64 = memory.trim_end_matches(" kB").parse().unwrap_or(0);
        let dir = std::fs::canonicalize(dir).unwrap_or_else(|_| dir.into());
        Self {
            cpu,
            cores: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            kernel: read("/proc/sys/kernel/osrelease").trim().into(),
            memory_bytes: memory_kib * 1024,
            disk: disk_of(&read("/proc/self/mountinfo"), &dir),
        }
    }
}

/// The value of the first `name : value` line.
fn field(text: &str, name: &str) -> Option<String> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix(':'))?;
    Some(value.trim().into())
}

/// Finds the mount that contains `dir`. It is the one with the longest matching mount point, or the last of them if
/// there are several.
fn disk_of(mountinfo: &str, dir: &Path) -> Disk {
    let mut best = (0, Disk::default());
    for line in mountinfo.lines() {
        // "36 35 98:0 /root /mount/point options ... - type device options"
        let Some((mount, system)) = line.split_once(" - ") else { continue };
        let Some(point) = mount.split(' ').nth(4) else { continue };
        let mut system = system.split(' ').map(String::from);
        let disk = Disk {
            file_system: system.next().unwrap_or_default(),
            device: system.next().unwrap_or_default(),
        };
        if dir.starts_with(point) && point.len() >= best.0 {
            best = (point.len(), disk);
        }
    }
    best.1
}

/// Returns the Git commit of the working directory, with `-dirty` appended if there are uncommitted changes.
/// Markdown files and benchmark results are ignored, because `figures` writes them.
pub fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output =
            Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short=12", "HEAD"]) else { return "unknown".into() };
    let status = ["status", "--porcelain", "--untracked-files=no", "--", ":/", ":/!*.md", ":/!bench/results"];
    let changed = git(&status).is_none_or(|list| !list.is_empty());
    if changed { format!("{commit}-dirty") } else { commit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_of_a_directory_is_its_innermost_mount() {
        let mounts = "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                      30 22 0:26 / /tmp rw - tmpfs tmpfs rw\n\
                      31 22 0:27 / /tmpfile rw - xfs /dev/vdb rw\n";
        let disk = |dir: &str| disk_of(mounts, Path::new(dir)).file_system;
        assert_eq!(disk("/home/x"), "ext4");
        assert_eq!(disk("/tmp/x"), "tmpfs");
        assert_eq!(disk("/tmpfiles"), "ext4");
    }

    #[test]
    fn proc_field_is_found_by_its_full_name() {
        assert_eq!(field("model\t: 3\nmodel name\t: A B\n", "model name").as_deref(), Some("A B"));
        assert_eq!(field("MemTotal:  12 kB\n", "MemTotal").as_deref(), Some("12 kB"));
        assert_eq!(field("a : b\n", "c"), None);
    }
}
