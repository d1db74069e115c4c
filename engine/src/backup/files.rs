//! File helpers for backups. Files are created durably and are accessible only to their owner, because they contain
//! rows that the cluster protects with roles.

use super::BackupError;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

/// Creates a directory and any missing ancestors, and syncs the parent of each. An existing directory keeps its
/// mode.
pub(super) fn create_dir(dir: &Path) -> io::Result<()> {
    crate::paths::check_no_tilde(dir).map_err(io::Error::other)?;
    create_dir_with(dir, sync_dir)
}

fn create_dir_with(dir: &Path, mut sync: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing = std::path::absolute(dir)?.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Always sync at least one parent, because someone may have just created `dir` without doing so.
    for parent in dir.canonicalize()?.ancestors().skip(1).take(missing.max(1)) {
        if let Err(error) = sync(parent) {
            // The parent may be inaccessible to this user, or on a read-only file system.
            let is_harmless = matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::ReadOnlyFilesystem
            );
            if !is_harmless {
                return Err(error);
            }
        }
    }
    Ok(())
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Creates an empty file. An existing file is removed first, because truncating it would keep its old mode.
pub(super) fn create(path: &Path) -> io::Result<File> {
    if_found(fs::remove_file(path))?;
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

pub(super) fn read_if_found(path: &Path) -> Result<Option<Vec<u8>>, BackupError> {
    if_found(fs::read(path)).map_err(BackupError::file(path))
}

pub(super) fn names_in(dir: &Path) -> Result<Vec<String>, BackupError> {
    fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect())
        .map_err(BackupError::file(dir))
}

pub(super) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_dir_syncs_the_parent_of_each_new_directory() {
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
