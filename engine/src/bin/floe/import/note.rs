//! The note of an import's progress: a small file that says how far it is, while it isn't done.
//!
//! It lies beside the imported file, as FILE.floe-import; where that can't be written, in the user's folder for such
//! things.

use floe::MapInfo;
use floe::cli::records::Place;
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// How far an import is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// All rows before it are acknowledged or bad.
    pub end: Place,
    /// Rows that are acknowledged.
    pub rows: u64,
    /// Rows that can't be imported.
    pub bad: u64,
}

/// Where an import's progress is written.
pub struct Note {
    path: PathBuf,
    /// What the import was asked for: another one can't go on from there.
    request: Value,
    /// The nodes' addresses, which are the same whichever node is asked.
    cluster: Value,
}

/// What an earlier import has left.
#[derive(Debug, PartialEq, Eq)]
pub enum EarlierImport {
    Nothing,
    /// It was cut there.
    Cut(Mark),
    /// It can't be gone on with: why.
    Useless(&'static str),
}

impl Note {
    /// One that can be written; `None` if there is no place for it.
    pub fn new(file: &Path, request: Value, map: Option<MapInfo>) -> Option<Self> {
        let mut beside = file.as_os_str().to_owned();
        beside.push(".floe-import");
        let places = [Some(beside.into()), in_state_folder(file)];
        let path: PathBuf = places.into_iter().flatten().find(|path: &PathBuf| can_be_written(path))?;
        let addresses = map.map(|map| {
            let mut addresses = map.addresses;
            addresses.sort();
            addresses
        });
        Some(Self { path, request, cluster: json!(addresses) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// # Errors
    /// It is of an import with other settings, or can't be read.
    pub fn load(&self) -> Result<EarlierImport, String> {
        let name = self.path.display();
        let text = match std::fs::read(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(EarlierImport::Nothing),
            Err(error) => return Err(format!("can't read {name}: {error}")),
        };
        let found: Value = serde_json::from_slice(&text).unwrap_or_default();
        let number = |field: &str| found["done"][field].as_u64();
        let mark = (|| {
            let end = Place { offset: number("offset")?, lines: number("lines")?, hash: number("hash")? };
            Some(Mark { end, rows: number("rows")?, bad: number("bad")? })
        })();
        Ok(match mark {
            None => EarlierImport::Useless("its note doesn't say what it had read"),
            Some(_) if found["request"] != self.request => {
                return Err(format!("{name} is of an import with other settings: --restart begins anew"));
            }
            Some(_) if found["cluster"] != self.cluster => {
                EarlierImport::Useless("it went into another cluster")
            }
            Some(mark) => EarlierImport::Cut(mark),
        })
    }

    /// The old or the new one is there whatever happens meanwhile.
    ///
    /// # Errors
    /// It can't be written.
    pub fn save(&self, mark: &Mark) -> Result<(), String> {
        let Mark { end: Place { offset, lines, hash }, rows, bad } = mark;
        let text = json!({
            "request": self.request, "cluster": self.cluster,
            "done": { "offset": offset, "lines": lines, "hash": hash, "rows": rows, "bad": bad },
        });
        let new = new_path(&self.path);
        std::fs::write(&new, format!("{text}\n"))
            .and_then(|()| std::fs::rename(&new, &self.path))
            .map_err(|error| format!("can't write {}: {error}", self.path.display()))
    }

    /// # Errors
    /// It can't be removed.
    pub fn remove(&self) -> Result<(), String> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(format!("can't remove {}: {error}", self.path.display()))
            }
            _ => Ok(()),
        }
    }
}

fn new_path(path: &Path) -> PathBuf {
    path.with_extension("floe-import-new")
}

/// Tried without touching a note that is there.
fn can_be_written(path: &Path) -> bool {
    let new = new_path(path);
    std::fs::write(&new, "").and_then(|()| std::fs::remove_file(&new)).is_ok()
}

/// In $XDG_STATE_HOME/floe or ~/.local/state/floe, under the file's name and a checksum of its path.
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
