//! The progress file of an unfinished import.
//!
//! It is stored next to the input as `FILE.floe-import` or, if that directory is not writable, in the user's state
//! directory.

use floe::MapInfo;
use floe::cli::records::RecordPosition;
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The progress of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResumePoint {
    /// All rows before this position have been acknowledged or rejected as bad.
    pub end: RecordPosition,
    /// The number of acknowledged rows.
    pub rows: u64,
    /// The number of rows that could not be imported.
    pub bad: u64,
}

/// The file in which an import's progress is saved.
pub struct ProgressFile {
    path: PathBuf,
    /// The import's options. An import with different options cannot resume from this file.
    options: Value,
    /// The sorted addresses of all nodes, which identify the cluster regardless of the endpoint used.
    cluster: Value,
}

/// What an earlier import has left behind.
#[derive(Debug, PartialEq, Eq)]
pub enum EarlierImport {
    Nothing,
    /// The import was interrupted at this resume point.
    Interrupted(ResumePoint),
    /// The import cannot be resumed, for the given reason.
    NotResumable(&'static str),
}

impl ProgressFile {
    /// Finds a writable location for the progress file. Returns `None` if there is none.
    pub fn new(file: &Path, options: Value, map: Option<MapInfo>) -> Option<Self> {
        let mut beside = file.as_os_str().to_owned();
        beside.push(".floe-import");
        let candidates = [Some(beside.into()), in_state_folder(file)];
        let path: PathBuf = candidates.into_iter().flatten().find(|path: &PathBuf| can_be_written(path))?;
        let addresses = map.map(|map| {
            let mut addresses = map.addresses;
            addresses.sort();
            addresses
        });
        Some(Self { path, options, cluster: json!(addresses) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the progress of an earlier import.
    ///
    /// # Errors
    /// Fails if the file belongs to an import with different options, or cannot be read.
    pub fn load(&self) -> Result<EarlierImport, String> {
        let name = self.path.display();
        let text = match std::fs::read(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(EarlierImport::Nothing),
            Err(error) => return Err(format!("can't read {name}: {error}")),
        };

        let found: Value = serde_json::from_slice(&text).unwrap_or_default();
        let number = |field: &str| found["done"][field].as_u64();
        let resume_point = (|| {
            let end =
                RecordPosition { offset: number("offset")?, lines: number("lines")?, hash: number("hash")? };
            Some(ResumePoint { end, rows: number("rows")?, bad: number("bad")? })
        })();
        Ok(match resume_point {
            None => EarlierImport::NotResumable("its progress file doesn't record what it had read"),
            Some(_) if found["request"] != self.options => {
                return Err(format!(
                    "{name} belongs to an import with other settings: use --restart to start over"
                ));
            }
            Some(_) if found["cluster"] != self.cluster => {
                EarlierImport::NotResumable("it was writing to another cluster")
            }
            Some(resume_point) => EarlierImport::Interrupted(resume_point),
        })
    }

    /// Saves the progress. The file is replaced by a rename, so an interrupted process leaves the old or the new
    /// version.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, resume_point: &ResumePoint) -> Result<(), String> {
        let ResumePoint { end: RecordPosition { offset, lines, hash }, rows, bad } = resume_point;
        let text = json!({
            "request": self.options, "cluster": self.cluster,
            "done": { "offset": offset, "lines": lines, "hash": hash, "rows": rows, "bad": bad },
        });
        let new = temporary_path(&self.path);
        std::fs::write(&new, format!("{text}\n"))
            .and_then(|()| std::fs::rename(&new, &self.path))
            .map_err(|error| format!("can't write {}: {error}", self.path.display()))
    }

    /// Removes the progress file, if it exists.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub fn remove(&self) -> Result<(), String> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(format!("can't remove {}: {error}", self.path.display()))
            }
            _ => Ok(()),
        }
    }
}

fn temporary_path(path: &Path) -> PathBuf {
    path.with_extension("floe-import-new")
}

/// Tests whether `path` could be written, without touching an existing progress file.
fn can_be_written(path: &Path) -> bool {
    let new = temporary_path(path);
    std::fs::write(&new, "").and_then(|()| std::fs::remove_file(&new)).is_ok()
}

/// The fallback path, in `$XDG_STATE_HOME/floe` or `~/.local/state/floe`. The name combines the input's file name
/// with a hash of its full path.
fn in_state_folder(file: &Path) -> Option<PathBuf> {
    let folder = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let folder =
        folder("XDG_STATE_HOME").or_else(|| Some(folder("HOME")?.join(".local/state")))?.join("floe");
    std::fs::create_dir_all(&folder).ok()?;
    let whole = file.canonicalize().ok()?;
    let hash = crc_fast::crc64_nvme(whole.as_os_str().as_encoded_bytes());
    let name = file.file_name()?.to_string_lossy();
    Some(folder.join(format!("{name}-{hash:016x}.floe-import")))
}
