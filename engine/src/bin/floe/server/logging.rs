//! Sets up a node's log output, as text or as JSON.
//!
//! A collector expects every line to be JSON. So in that format, the messages that bypass the `tracing` subscriber are
//! JSON too: those on standard output, a fatal error, a panic, and the notice about dropped output.

use crate::output::{self, STDERR};
use clap::ValueEnum;
use serde_json::{Value, json};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// The target of the JSON lines that the command writes itself.
const OWN_TARGET: &str = "floe";

static IS_JSON: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

/// Starts logging to standard error, filtered by `RUST_LOG`.
pub fn start(format: LogFormat) {
    let rust_log = std::env::var_os("RUST_LOG").unwrap_or_default().to_string_lossy().into_owned();
    let (filter, error) = match parse_filter(&rust_log) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new("info"), Some(error)),
    };
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| &STDERR);
    match format {
        LogFormat::Text => subscriber.init(),
        LogFormat::Json => {
            subscriber.json().flatten_event(true).init();
            IS_JSON.store(true, Ordering::Relaxed);
            std::panic::set_hook(Box::new(log_panic));
        }
    }
    if let Some(error) = error {
        tracing::warn!("RUST_LOG={rust_log} is ignored: {error}");
    }
}

/// Parses the value of `RUST_LOG`. Warnings and errors are logged unless it sets a lower level explicitly.
fn parse_filter(rust_log: &str) -> Result<EnvFilter, String> {
    let directives =
        Vec::from_iter(rust_log.split(',').map(str::trim).filter(|directive| !directive.is_empty()));
    let is_level = |directive: &&str| directive.parse::<LevelFilter>().is_ok();
    // The library treats any other word as the name of a module, and then logs nothing but that module.
    let is_typo = |directive: &&&str| !directive.contains(['=', ':', '[']) && !directive.starts_with("floe");
    let base = match directives.iter().find(is_typo) {
        _ if directives.iter().any(is_level) => "",
        Some(word) => {
            return Err(format!("\"{word}\" is not one of error, warn, info, debug, trace and off"));
        }
        None if directives.is_empty() => "info",
        None => "warn,",
    };
    EnvFilter::try_new(format!("{base}{}", directives.join(","))).map_err(|error| error.to_string())
}

/// Prints lines on standard output. They are JSON if the log is, because a container collects both streams.
pub fn announce(text: &str) {
    for line in text.lines() {
        let is_json = IS_JSON.load(Ordering::Relaxed);
        output::print_message(&if is_json { json_line(Level::INFO, line) } else { format!("{line}\n") });
    }
}

/// Formats a line of the command itself, to which `RUST_LOG` does not apply.
pub fn own_line(level: Level, message: &str) -> String {
    if IS_JSON.load(Ordering::Relaxed) { json_line(level, message) } else { format!("floe: {message}\n") }
}

/// Returns the message of a line from [`own_line`], in either format.
pub fn own_message(line: &str) -> Option<String> {
    if let Some(message) = line.strip_prefix("floe: ") {
        return Some(message.into());
    }
    let object: Value = serde_json::from_str(line).ok()?;
    if object["target"] != OWN_TARGET {
        return None;
    }
    object["message"].as_str().map(str::to_owned)
}

/// Prints the reason why the command fails.
pub fn fatal(reason: &str) {
    STDERR.send(own_line(Level::ERROR, reason).as_bytes());
}

fn json_line(level: Level, message: &str) -> String {
    let mut timestamp = String::new();
    _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let object =
        json!({ "timestamp": timestamp, "level": level.as_str(), "message": message, "target": OWN_TARGET });
    format!("{object}\n")
}

fn log_panic(panic: &PanicHookInfo) {
    let mut message = format!("thread '{}' {panic}", std::thread::current().name().unwrap_or("unnamed"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        message += &format!("\n{backtrace}");
    }
    fatal(&message);
    // The process aborts next.
    output::drain();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_or_partial_log_filter_never_silences_warnings() {
        let level = |rust_log| parse_filter(rust_log).map(|filter| filter.to_string());
        assert_eq!([level(""), level(" , ")], [Ok("info".into()), Ok("info".into())]);
        assert_eq!(level("floe_store=debug").unwrap(), "floe_store=debug,warn");
        assert_eq!(level("off").unwrap(), "off");
        for mistake in ["inof", "warning", "floe=loud"] {
            assert!(level(mistake).is_err(), "{mistake}");
        }
    }

    #[test]
    fn a_message_with_line_breaks_is_one_line_of_json() {
        let line = json_line(Level::ERROR, "first\n\"second\"");
        assert_eq!(line.lines().count(), 1);
        assert_eq!(own_message(&line).as_deref(), Some("first\n\"second\""));
        assert_eq!(own_message(r#"{"message":"node started","target":"floe::engine"}"#), None);
    }
}
