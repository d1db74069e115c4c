//! Checks the paths of directories that Floe creates.

use std::path::Path;

/// Rejects a path such as `~/floe`. Only a shell expands that, and not in a settings file, in quotes or after `=`.
/// Creating a directory named `~` would hide the data from a start in another working directory, and invite `rm -r ~`.
///
/// # Errors
/// The message says how to write the path.
pub fn check_no_tilde(path: &Path) -> Result<(), String> {
    let has_tilde = path.as_os_str().as_encoded_bytes().starts_with(b"~");
    (!has_tilde).ok_or_else(|| {
        let path = path.display();
        format!("only a shell expands the ~ in {path}: write the full path, or ./{path} if that is really the name")
    })
}
