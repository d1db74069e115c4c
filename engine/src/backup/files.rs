//! How a backup's files are made: durably, and for their owner alone. They have rows that roles keep from others.

use super::BackupError;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

/// Makes a directory and those above it, and syncs the parent of each. One that exists keeps its mode.
pub(super) fn create_dir(dir: &Path) -> io::Result<()> {
    create_dir_with(dir, sync_dir)
}

fn create_dir_with(dir: &Path, mut sync: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing = std::path::absolute(dir)?.ancestors().take_while(|it| !it.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Whoever has made `dir` a moment ago may not have synced its parent.
    for parent in dir.canonicalize()?.ancestors().skip(1).take(missing.max(1)) {
        match sync(parent).map_err(|error| (error.kind(), error)) {
            // The parent may be closed to this user, or lie on a read-only file system.
            Ok(())
            | Err((
                ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::ReadOnlyFilesystem,
                _,
            )) => {}
            Err((_, error)) => return Err(error),
        }
    }
    Ok(())
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Makes an empty file. One of that name is removed first, since it would keep its mode.
pub(super) fn create(path: &Path) -> io::Result<File> {
    if_there(fs::remove_file(path))?;
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

pub(super) fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, BackupError> {
    if_there(fs::read(path)).map_err(BackupError::file(path))
}

pub(super) fn names_in(dir: &Path) -> Result<Vec<String>, BackupError> {
    fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect())
        .map_err(BackupError::file(dir))
}

pub(super) fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directory_that_may_have_a_new_entry_is_synced() {
        let temp = tempfile::tempdir().unwrap();
        let home = temp.path().canonicalize().unwrap();
        let dir = home.join("backups/monday");
        for expected in [vec![home.join("backups"), home.clone()], vec![home.join("backups")]] {
            let mut synced = Vec::new();
            create_dir_with(&dir, |dir| sync_dir(dir).map(|()| synced.push(dir.to_owned()))).unwrap();
            assert_eq!(synced, expected);
        }
        assert!(create_dir_with(&dir, |_| Err(ErrorKind::StorageFull.into())).is_err());
    }
}
