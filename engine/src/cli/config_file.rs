//! Reads and prints a node's TOML configuration file. `floe node --config` reads such a file, and `floe config`
//! prints one with the default values.
//!
//! Both directions are driven by the table of settings ([`Settings::list`]), so every setting that can be read is
//! also documented in the printed file.

use crate::config::{Config, Member, Setting, Settings, Unit};
use floe_shard::NodeId;
use std::io;
use std::path::Path;
use toml::{Table, Value};

/// A file larger than this cannot be a configuration, and is rejected without being parsed.
const FILE_BYTES_MAX: usize = 1 << 20;
/// The line width of the comments in a printed file.
const COMMENT_WIDTH: usize = 110;

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberSection {
    node: u64,
    address: String,
}

/// Reads and validates a node's configuration file.
///
/// # Errors
/// The message names the file and the field, and says what is wrong.
pub fn read_settings(path: &Path) -> Result<Settings, String> {
    read_file(path, true)
}

/// Like [`read_settings`], for a node that gets `members` or `join` from elsewhere, such as the command line.
///
/// # Errors
/// The same as for [`read_settings`], except that the file may omit both `members` and `join`.
pub fn read_partial(path: &Path) -> Result<Settings, String> {
    read_file(path, false)
}

fn read_file(path: &Path, needs_members: bool) -> Result<Settings, String> {
    let name = path.display();
    let text = std::fs::read_to_string(path).map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::NotFound => format!("; `floe config > {name}` creates one to start from"),
            _ => String::new(),
        };
        format!("can't read the configuration {name}: {error}{hint}")
    })?;
    if text.len() > FILE_BYTES_MAX {
        return Err(format!(
            "{name} has {} bytes, which is too large for a configuration; `floe config` prints one",
            text.len()
        ));
    }
    let settings =
        parse_text(&text, needs_members).map_err(|reason| format!("configuration {name}: {reason}"))?;
    settings.validate().map_err(|error| format!("configuration {name}: {error}"))?;
    Ok(settings)
}

/// Parses the text of a configuration file, without validating its values.
///
/// # Errors
/// Fails if the text is not valid TOML, has an unknown field or a value of the wrong type, or has neither `members`
/// nor `join`.
pub fn parse_settings(text: &str) -> Result<Settings, String> {
    parse_text(text, true)
}

fn parse_text(text: &str, needs_members: bool) -> Result<Settings, String> {
    let mut file: Table = toml::from_str(text).map_err(|error| error.to_string())?;
    let mut settings = Settings::default();
    if let Some(members) = file.remove("members") {
        settings.config.members = parse_members(members)?;
    }

    let join = file.remove("join");
    for (name, value) in &file {
        match value {
            Value::Table(section)
                if Settings::list().iter().any(|setting| section_and_key(setting).0 == name) =>
            {
                for (key, value) in section {
                    assign(&mut settings, &format!("{name}.{key}"), value)?;
                }
            }
            value => assign(&mut settings, name, value)?,
        }
    }

    // Apply `join` last, because it derives the listen address from the other settings.
    if let Some(join) = join {
        let addresses: Vec<String> =
            join.try_into().map_err(|_| "join: must be a list, such as [\"10.0.0.1:7401\"]")?;
        settings.config.join_at(&addresses);
    }
    if settings.config.members.is_empty() && needs_members {
        return Err("`members` is missing: it lists every node of the cluster, this one too, as \
                    [[members]] with `node` and `address`. Or let the node join a cluster, with `join = [\"HOST:PORT\"]`"
            .into());
    }
    Ok(settings)
}

fn parse_members(members: Value) -> Result<Vec<Member>, String> {
    let members: Vec<MemberSection> = members.try_into().map_err(|error| {
        let unknown = error.message().strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
        unknown.and_then(misplaced_setting_advice).unwrap_or_else(|| format!("members: {error}"))
    })?;
    Ok(members
        .into_iter()
        .map(|MemberSection { node, address }| Member { node: NodeId(node), address })
        .collect())
}

fn assign(settings: &mut Settings, name: &str, value: &Value) -> Result<(), String> {
    let setting = Setting::named(name).map_err(|error| {
        name.rsplit('.').next().and_then(misplaced_setting_advice).unwrap_or_else(|| error.to_string())
    })?;
    let text = match value {
        Value::String(text) => text.clone(),
        _ if setting.unit() == Unit::Text => return Err(format!("{name}: {value} is not a quoted string")),
        _ => value.to_string(),
    };
    setting.assign(settings, &text).map_err(|error| error.to_string())
}

/// Returns advice if `key` is a top-level setting that was mistakenly placed under a section heading.
fn misplaced_setting_advice(key: &str) -> Option<String> {
    if key != "join" && Setting::named(key).is_err() {
        return None;
    }
    Some(format!(
        "`{key}` is a setting of the node: move it above the first heading in brackets, such as [wal] or [[members]]"
    ))
}

/// Splits a setting's name into its section and its key.
fn section_and_key(setting: &Setting) -> (&str, &str) {
    setting.name().split_once('.').unwrap_or(("", setting.name()))
}

/// Formats settings as a TOML file, with comments that give each setting's meaning, default and bounds.
pub fn explain_settings(settings: &Settings) -> String {
    let mut out = String::from(
        "# Configuration of a Floe node. A setting that is left out has its default.\n\
         # Durations: \"150ms\", \"7d\" (ns, us, ms, s, m, h, d). Sizes: bytes, or \"64 MiB\" (KiB, MiB, GiB).\n\
         # `floe tune set` changes the settings that may change while running.\n\n",
    );
    out += "# Addresses of a running cluster that this node joins. With them, the node needs no `members`.\n";
    out += &match Vec::from_iter(settings.config.seeds().map(quoted)).join(", ") {
        seeds if seeds.is_empty() => "# join = [\"10.0.0.1:7401\"]\n\n".into(),
        seeds => format!("join = [{seeds}]\n\n"),
    };

    let mut current = "";
    for setting in Settings::list() {
        let (section, key) = section_and_key(setting);
        if std::mem::replace(&mut current, section) != section {
            out += &format!("[{section}]\n");
        }
        out += &comment(setting.meaning());
        let bounds = setting.bounds().map_or_default(|bounds| format!(" Must be {bounds}."));
        out +=
            &format!("# Default: {}.{bounds} May change {}.\n", setting.default_value(), setting.changes());
        let value = setting.value(settings);
        let is_bare =
            setting.unit() == Unit::Switch || setting.unit() != Unit::Text && value.parse::<i64>().is_ok();
        out += &format!("{key} = {}\n\n", if is_bare { value } else { quoted(&value) });
    }

    out += "# The nodes that bootstrap the cluster together, this one included; the same on all of them.\n";
    for Member { node, address } in settings.config.listed() {
        out += &format!("[[members]]\nnode = {}\naddress = {}\n\n", node.0, quoted(address));
    }
    out
}

/// Wraps text into TOML comment lines.
fn comment(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COMMENT_WIDTH => line.extend([" ", word]),
            _ => lines.push(format!("# {word}")),
        }
    }
    lines.join("\n") + "\n"
}

/// Like [`read_settings`], but returns a [`Config`]. Values that are "auto" are resolved for this process.
///
/// A `Config` does not record which values the file has set. A node therefore derives `wal.bytes_max` and
/// `store.open_files_max` even if the file sets them to their defaults. Use [`read_settings`] to keep those.
///
/// # Errors
/// The same as for [`read_settings`]. A file that changes a setting that `Config` cannot hold is also rejected.
pub fn read(path: &Path) -> Result<Config, String> {
    only_config(read_settings(path)?).map_err(|reason| format!("configuration {}: {reason}", path.display()))
}

/// Like [`parse_settings`], but returns a [`Config`].
///
/// # Errors
/// The same as for [`parse_settings`]. Text that changes a setting that `Config` cannot hold is also rejected.
pub fn parse(text: &str) -> Result<Config, String> {
    only_config(parse_settings(text)?)
}

/// Like [`explain_settings`], but takes a [`Config`].
pub fn explain(config: &Config) -> String {
    explain_settings(&config.clone().into())
}

fn only_config(mut settings: Settings) -> Result<Config, String> {
    crate::fit::resolve_cores(&mut settings);
    match settings.first_setting_outside_config() {
        Some(name) => {
            Err(format!("{name}: this program would ignore it; it needs `config_file::read_settings`"))
        }
        None => {
            crate::fit::resolve_budgets(&mut settings);
            Ok(settings.config)
        }
    }
}

/// The configuration of a single node that listens on `127.0.0.1:7401`. `floe config` prints it, with the core
/// count and the budgets set to "auto".
pub fn defaults() -> Config {
    let mut config = Settings::default().config;
    config.members = vec![Member { node: config.node, address: "127.0.0.1:7401".into() }];
    config
}

fn quoted(text: &str) -> String {
    Value::String(text.into()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Driver, LsmSettings, Store};
    use std::time::Duration;

    #[test]
    fn setting_outside_config_round_trips_and_is_never_dropped_silently() {
        let mut settings = Settings::from(defaults());
        settings.set("store.kind", "memory").unwrap();
        settings.set("store.open_files_max", "99").unwrap();
        parse(&explain_settings(&settings)).expect("a store in memory ignores the settings of tables");
        settings.set("turn.requests_max", "7").unwrap();
        let text = explain_settings(&settings);
        assert_eq!(parse_settings(&text).unwrap().get("turn.requests_max").unwrap(), "7");
        assert!(parse(&text).unwrap_err().starts_with("turn.requests_max: "));
    }

    #[test]
    fn printed_defaults_are_valid_and_parse_to_the_defaults() {
        let text = explain(&defaults());
        let config = parse(&text).expect("the printed file must parse");
        config.validate().expect("the defaults are valid");
        assert_eq!(format!("{config:?}"), format!("{:?}", defaults()));
    }

    #[test]
    fn changed_settings_round_trip() {
        let mut config = defaults();
        config.cluster = u128::MAX;
        config.dir = "a \"quoted\" dir".into();
        config.listen = Some("0.0.0.0:1".into());
        config.driver = Driver::Glommio;
        config.cores = 3;
        config.shards = 77;
        config.replication = 5;
        config.pin_cores = true;
        config.leases = false;
        config.quiet_after = Duration::MAX;
        config.timeout = Duration::from_micros(1_500);
        config.log_bytes_max = (32 << 20) + 1;
        config.log_memory_bytes = (512 << 20) + 1;
        config.wal.stuck_after = Some(Duration::from_secs(2));
        config.wal.bytes_max = 5 << 30;
        config.store = Store::Lsm(LsmSettings { cache_bytes: 7 << 20, ..LsmSettings::default() });
        let back = parse(&explain(&config)).expect("the printed file must parse");
        assert_eq!(format!("{back:?}"), format!("{config:?}"));
    }

    #[test]
    fn auto_cores_round_trip_in_settings_and_are_resolved_in_config() {
        let mut settings = Settings::from(Config { cores: 7, ..defaults() });
        settings.set("cores", "auto").unwrap();
        let text = explain_settings(&settings);
        assert_eq!(parse_settings(&text).unwrap().get("cores").unwrap(), "auto");
        let cpus = std::thread::available_parallelism().unwrap().get();
        assert_eq!(usize::from(parse(&text).unwrap().cores), cpus.min(64));
        settings.config.cores = 3;
        assert_eq!(settings.get("cores").unwrap(), "3");
        settings.set("cores", "1").unwrap();
        assert_eq!(settings.get("cores").unwrap(), "1");
    }

    #[test]
    fn disabled_tls_is_printed_as_off() {
        let text = explain(&defaults());
        assert!(text.contains("\nca = \"off\"\n") && text.contains("\nkey = \"off\"\n"), "{text}");
        assert_eq!(parse_settings(&text).unwrap().tls(), None);
    }

    #[test]
    fn duration_and_size_units_are_parsed() {
        let config = parse(
            "timeout = \"3s\"\nspin_before_park = \"7us\"\nlog_bytes_max = \"3 GiB\"\nflush_log_bytes = \"5 KiB\"\n\
             send_queue_bytes_max = \"64 MiB\"\n[[members]]\nnode = 1\naddress = \"h:1\"",
        )
        .expect("the file is valid");
        assert_eq!(config.timeout, Duration::from_secs(3));
        assert_eq!(config.spin_before_park, Duration::from_nanos(7000));
        assert_eq!((config.log_bytes_max, config.flush_log_bytes), (3 << 30, 5 << 10));
        assert_eq!(config.send_queue_bytes_max, 64 << 20);
    }

    #[test]
    fn invalid_file_gives_an_error_that_names_the_mistake() {
        let error = |text: &str| {
            let config = parse(&format!("{text}\n[[members]]\nnode = 1\naddress = \"h:1\"\n"));
            config
                .and_then(|config| config.validate().map_err(|error| error.to_string()))
                .err()
                .unwrap_or_default()
        };
        assert_eq!(error("cores = 2"), "");
        for (text, names) in [
            ("colour = 2", "colour"),
            ("[store]\nkind = \"tape\"", "`lsm`"),
            ("[store]\nkind = \"lsm\"\nopen_files_max = 3", "store.open_files_max"),
            ("timeout = 3", "is not a valid duration"),
            ("timeout = \"3 fortnights\"", "\"150ms\""),
            ("frames_in_flight = 2", "did you mean `wal.frames_in_flight`?"),
            ("[[members]]\nnode = 2\naddress = \"h:2\"\ncores = 2", "`cores` is a setting of the node"),
            ("cores = -1", "cores"),
            ("cores = \"all\"", "or \"auto\""),
            ("cores = 0", "cores: must be 1 to 1024"),
            ("cluster = \"ice\"", "up to 32 hexadecimal digits"),
            ("[wal]\ncores = 2", "`cores` is a setting of the node: move it above the first heading"),
            ("[[members]]\nnode = 2\naddress = \"h:1\"", "have the same address, h:1"),
            ("[[members]]\nnode = 2\naddress = \"h:0\"", "`h:0` of node n2 has no fixed port"),
            ("node = 2", "members: must name this node"),
            ("driver = \"steam\"", "\"ring\""),
            ("send_queue_bytes_max = \"1 MiB\"", "send_queue_bytes_max: must be at least 32 MiB"),
            ("[wal]\nsegment_bytes_min = \"3 KB\"", "is not a valid size"),
            ("[wal]\nframes_in_flight = 65", "wal.frames_in_flight: must be 1 to 64"),
        ] {
            assert!(error(text).contains(names), "{text}: {}", error(text));
        }
        assert!(parse("node = 1").expect_err("a node alone can't be reached").contains("members"));
        let cluster =
            |number: &str| parse(&format!("cluster = {number}\n[[members]]\nnode = 1\naddress = \"h:1\""));
        assert_eq!(
            ["7", "\"7\"", "\"0x7\""].map(|number| cluster(number).expect("it is a number").cluster),
            [7; 3]
        );
    }
}
