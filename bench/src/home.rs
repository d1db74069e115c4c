//! The temporary directory of a run.

use crate::error::BenchError;
use std::path::Path;
use tempfile::TempDir;

/// A new directory. It is removed at the end, unless `--keep` was given or data was lost.
pub struct Home(TempDir);

impl Home {
    /// Makes it below `dir`, or else ./target, or else the working directory. With `keep` it also outlives an error.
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
            eprintln!("floe-bench: the data stays behind: {error}");
        }
    }
}
