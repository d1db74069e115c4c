//! The temporary directory of a run.

use crate::common::error::BenchError;
use std::path::Path;
use tempfile::TempDir;

/// A temporary data directory. It is removed at the end of the run, unless `--keep` was given or verification
/// failed.
pub struct DataDir(TempDir);

impl DataDir {
    /// Creates the directory under `dir`. The default is `./target` if that exists, and otherwise the working
    /// directory. With `keep`, the directory also survives an error.
    pub fn new(dir: Option<&Path>, keep: bool) -> Result<Self, BenchError> {
        let base = match dir {
            Some(dir) => dir,
            None if Path::new("target").is_dir() => Path::new("target"),
            None => Path::new("."),
        };
        std::fs::create_dir_all(base).map_err(BenchError::file(base))?;
        let mut temporary = tempfile::Builder::new()
            .prefix("floe-bench-")
            .tempdir_in(base)
            .map_err(BenchError::file(base))?;
        temporary.disable_cleanup(keep);
        Ok(Self(temporary))
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Removes the directory, or prints its path if it is kept.
    pub fn close(self, keep: bool) {
        if keep {
            eprintln!("{:>14}  {}", "data kept", self.0.keep().display());
            return;
        }
        // A failure to remove the directory doesn't fail the run.
        if let Err(error) = self.0.close() {
            eprintln!("floe-bench: cannot remove the data directory: {error}");
        }
    }
}
