//! [`Opening`]: lets another thread follow a node's start, which can take minutes.

use crate::error::OpenError;
use crate::tls::Keyring;
use floe_core::health;
use floe_os::clock;
use floe_os::vfs::{DataPath, FileSystem, Monitor};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;

/// A start that is in progress.
#[derive(Default)]
pub struct Opening {
    /// Replaces the operating system's files.
    file_system: Option<Arc<dyn FileSystem>>,
    /// Whether the operating system has just chosen the node's port, so that no other cluster can have a member there.
    pub(super) is_address_new: bool,
    state: Mutex<OpeningState>,
}

#[derive(Default)]
struct OpeningState {
    step: String,
    file_calls: Arc<Monitor>,
    keyring: Option<Arc<Keyring>>,
}

impl Opening {
    /// Returns a start whose data directory is `file_system`, for example to inject faults.
    pub fn on(file_system: Arc<dyn FileSystem>) -> Self {
        Self { file_system: Some(file_system), ..Self::default() }
    }

    pub(crate) fn at_new_address() -> Self {
        Self { is_address_new: true, ..Self::default() }
    }

    /// Says what the start is doing, and whether its disk holds it up.
    pub fn describe(&self) -> String {
        let state = self.state.lock();
        let step = if state.step.is_empty() { "opening its directory" } else { &state.step };
        let mut text = format!("the node is starting: {step}");
        for problem in health::file_call_problems(clock::now(), &state.file_calls) {
            text += &format!("\n{}", problem.text);
        }
        text
    }

    /// The node's TLS credentials, once they have been loaded.
    pub fn keyring(&self) -> Option<Arc<Keyring>> {
        self.state.lock().keyring.clone()
    }

    pub(super) fn set_keyring(&self, keyring: Option<Arc<Keyring>>) {
        self.state.lock().keyring = keyring;
    }

    pub(super) fn begin_step(&self, step: &str) {
        step.clone_into(&mut self.state.lock().step);
    }

    /// Opens the data directory, and creates it if necessary.
    pub(super) fn open_directory(&self, path: &Path) -> Result<DataPath, OpenError> {
        let dir = match &self.file_system {
            Some(file_system) => DataPath::root_on(file_system.clone(), path),
            None => {
                DataPath::create_root(path).map_err(|source| OpenError::Dir { dir: path.into(), source })?
            }
        };
        self.state.lock().file_calls = dir.monitor().clone();
        Ok(dir)
    }
}
