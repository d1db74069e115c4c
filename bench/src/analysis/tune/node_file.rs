//! Generates the configuration file that `tune` writes. Using the file must not change anything about a node other
//! than the recommended settings.

use super::knobs::{self, Assignment};
use crate::common::error::BenchError;
use crate::common::setup::Setup;
use floe::Settings;
use floe::config_file::explain_settings;

/// Generates the file after a run on the benchmark's own nodes. Their small, fixed memory budgets would shrink the
/// cache of a real node, so the file leaves those at "auto", as `floe config` does.
pub fn for_new_node(setup: &Setup, changes: &[Assignment]) -> Result<String, BenchError> {
    let mut settings = setup.settings()?;
    settings.set_auto_budgets();
    for (name, value) in &setup.set {
        settings.set(name, value)?;
    }
    text(&settings, changes, "")
}

/// Generates the file after a run on an existing cluster. It has all settings of the first node, and comments that
/// list how the other nodes differ.
pub fn for_running_nodes(nodes: &[Settings], changes: &[Assignment]) -> Result<String, BenchError> {
    let (first, others) = nodes.split_first().expect("at least one node is up");
    let mut notes = format!("# All other values are those that node {} ran with.\n", first.config.node.0);
    for other in others {
        notes += &format!("# Node {} needs these values instead:\n", other.config.node.0);
        for setting in Settings::list() {
            let value = setting.value(other);
            if value != setting.value(first) && changes.iter().all(|(name, _)| *name != setting.name()) {
                notes += &format!("#   {} = {value:?}\n", setting.name());
            }
        }
    }
    text(first, changes, &notes)
}

fn text(settings: &Settings, changes: &[Assignment], notes: &str) -> Result<String, BenchError> {
    let settings = explain_settings(&knobs::changed(settings, changes)?);
    Ok(format!("# Recommended by `floe-bench tune`: {}\n{notes}{settings}", knobs::describe(changes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tuned_file_has_recommended_changes_and_leaves_unset_budgets_on_auto() {
        let setup = Setup { set: vec![("log_memory_bytes".into(), "512MiB".into())], ..Setup::default() };
        let file = for_new_node(&setup, &[("turn.requests_max", "77")]).unwrap();
        let settings = floe::config_file::parse_settings(&file).unwrap();
        let values = ["turn.requests_max", "store.cache_bytes", "log_memory_bytes"];
        assert_eq!(values.map(|name| settings.get(name).unwrap()), ["77", "auto", "512 MiB"]);
    }
}
