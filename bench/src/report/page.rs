//! The output of `--html`, which is one self-contained page without scripts.

use super::{ReportHeader, plot};
use crate::common::error::BenchError;
use crate::load::phase::PhaseOutcome;
use std::path::Path;

const STYLE: &str = "\
body { font-family: sans-serif; color: #222; background: #fff; max-width: 1300px; margin: 2em auto; padding: 0 1em }
pre { background: #f4f6f8; padding: 1em; overflow-x: auto }
figure { display: inline-block; vertical-align: top; margin: 0 0 1em; max-width: 100% }
table { border-collapse: collapse; margin: 1em 0 }
td { border-bottom: 1px solid #ddd; padding: 0.3em 1em }
tr:first-child { font-weight: bold }
figcaption { text-align: center }
svg { max-width: 100%; height: auto }";

/// An HTML page under construction.
#[derive(Default)]
pub struct Page {
    sections: String,
}

impl Page {
    /// Adds the three plots of a phase.
    pub fn add_phase(&mut self, name: &str, outcome: &PhaseOutcome) {
        let figures = [
            ("Throughput over time", plot::throughput(&outcome.timeline)),
            ("Latency percentiles", plot::percentiles(&outcome.tally.latencies())),
            ("CPU time by part", plot::parts(&outcome.parts)),
        ];
        self.add(name, &figures);
    }

    /// Adds a heading followed by plots, each of which is a caption and an SVG image.
    pub fn add(&mut self, heading: &str, figures: &[(&str, String)]) {
        self.sections += &format!("<h2>{}</h2>\n", escape(heading));
        for (caption, svg) in figures {
            self.sections += &format!("<figure><figcaption>{}</figcaption>{svg}</figure>\n", escape(caption));
        }
    }

    /// Adds a table whose first row is the heading.
    pub fn add_table(&mut self, rows: &[Vec<String>]) {
        let cell = |text: &String| format!("<td>{}", escape(text));
        let row = |cells: &Vec<String>| format!("<tr>{}\n", String::from_iter(cells.iter().map(cell)));
        self.sections += &format!("<table>\n{}</table>\n", String::from_iter(rows.iter().map(row)));
    }

    /// Appends the contents of another page.
    pub fn append(&mut self, other: &Page) {
        self.sections += &other.sections;
    }

    /// Writes the page, if a path is given. `text` is the summary that the run printed to the terminal.
    pub fn write(&self, head: &ReportHeader, text: &str, path: Option<&Path>) -> Result<(), BenchError> {
        let Some(path) = path else { return Ok(()) };
        let ReportHeader { benchmark, machine, commit, command, .. } = head;
        let about = format!(
            "{}, {} CPUs, Linux {}, {} on {}; commit {commit}",
            machine.cpu, machine.cores, machine.kernel, machine.disk.file_system, machine.disk.device
        );
        let [about, command, text] = [&about, command, text].map(escape);
        let page = format!(
            "<!DOCTYPE html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width\">\n\
             <title>floe-bench {benchmark}</title>\n<style>{STYLE}</style>\n<h1>floe-bench {benchmark}</h1>\n\
             <p><code>{command}</code></p>\n<p>{about}</p>\n<pre>{text}</pre>\n{}</html>\n",
            self.sections
        );
        std::fs::write(path, page).map_err(BenchError::file(path))
    }
}

/// Escapes text for use as the content of an HTML or SVG element.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
