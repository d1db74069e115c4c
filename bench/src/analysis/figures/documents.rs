//! Renders the results as the tables and the plot in the documentation, and as one HTML page.
//!
//! The README and the performance page show medians. The appendix of that page has the commands and the ranges.
//! In a Markdown file, each generated block is between the lines `<!-- figures: NAME -->` and `<!-- end -->`.

use super::jobs::JOBS;
use super::peers;
use super::results::{Origin, Results};
use super::scaling::SERIES;
use super::tables::{Column, HALF_LOAD, HEADLINE, Row, TABLES, Table, count, micros};
use crate::common::error::BenchError;
use crate::load::phase::Point;
use crate::report::page::Page;
use crate::report::plot;
use serde_json::Value;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The directory of the published results, relative to the repository root.
pub const RESULTS: &str = "bench/results";
/// The directory of the plots, relative to the repository root.
const IMAGES: &str = "docs/src/images";
const END: &str = "<!-- end -->";

type Cells = Vec<Vec<String>>;

/// How much a cell shows about the runs of its job.
#[derive(Clone, Copy, PartialEq)]
enum Detail {
    Median,
    MedianAndRange,
}

/// Returns the new text of each document under `root`, with its blocks regenerated from `results`, followed by the
/// plots. It writes nothing, and fails if a marker is missing.
pub fn rewritten(root: &Path, results: &Results) -> Result<Vec<(PathBuf, String)>, BenchError> {
    let medians = |table: &Table| (table.name, markdown(&cells(table, results, Detail::Median), "---:"));
    let mut performance = vec![medians(&HEADLINE), ("method", markdown(&method(results), "---"))];
    performance.extend(TABLES.iter().map(medians));
    let appendix = [
        ("jobs", markdown(&jobs(results), "---")),
        ("stalls", markdown(&stalls(results), "---:")),
        ("ranges", ranges(results)),
    ];

    let mut files = vec![
        replace_blocks(root.join("README.md"), &[medians(&HEADLINE)])?,
        replace_blocks(root.join("docs/src/performance.md"), &performance)?,
        replace_blocks(root.join("bench/results/runs.md"), &appendix)?,
    ];
    let images = root.join(IMAGES);
    for series in &SERIES {
        files.push((images.join(format!("puts-by-{}.svg", series.what)), series.svg(results)));
    }
    files.push((images.join("peers.svg"), peers::svg(results)));
    Ok(files)
}

/// Reads a document, and returns its path and its text with each of the named blocks replaced.
fn replace_blocks(path: PathBuf, blocks: &[(&str, String)]) -> Result<(PathBuf, String), BenchError> {
    let mut text = fs::read_to_string(&path).map_err(BenchError::file(&path))?;
    for (name, block) in blocks {
        let marker = format!("<!-- figures: {name} -->");
        let Some(old) = find_block(&text, &marker) else {
            return Err(BenchError::Figures(format!("{} lacks {marker} or its {END}", path.display())));
        };
        text.replace_range(old, &format!("\n\n{block}\n"));
    }
    Ok((path, text))
}

/// Returns the position of the text between `marker` and the next comment, which must be [`END`].
fn find_block(text: &str, marker: &str) -> Option<Range<usize>> {
    let begin = text.find(marker)? + marker.len();
    let end = begin + text[begin..].find("<!--")?;
    text[end..].starts_with(END).then_some(begin..end)
}

/// Formats every table with its ranges, each under its own heading.
fn ranges(results: &Results) -> String {
    let section = |table: &Table| format!("### {}\n\n{}", table.title, markdown_with_ranges(table, results));
    Vec::from_iter(TABLES.iter().map(section)).join("\n")
}

fn markdown_with_ranges(table: &Table, results: &Results) -> String {
    markdown(&cells(table, results, Detail::MedianAndRange), "---:")
}

/// Builds the HTML page, which has every table along with plots of its first two columns.
pub fn page(results: &Results) -> Page {
    let mut page = Page::default();
    page.add("Method", &[]);
    page.add_table(&method(results));
    for table in &TABLES {
        let plot = |&Column { title, pointer, unit }: &Column| {
            let bar = |row: &Row| Some((plain(row.label), results.spread(row, pointer)?));
            let bars = Vec::from_iter(table.rows.iter().filter_map(bar));
            // The rows of a single-column table have different units, so they can't share a plot.
            let is_drawn = !bars.is_empty() && table.columns.len() > 1;
            is_drawn.then(|| (title, plot::ranges(&bars, unit.unwrap_or(table.rows[0].unit))))
        };
        page.add(table.title, &Vec::from_iter(table.columns.iter().take(2).filter_map(plot)));
        let rows = cells(table, results, Detail::MedianAndRange);
        let plain_row = |row: &Vec<String>| row.iter().map(|cell| plain(cell)).collect();
        page.add_table(&Vec::from_iter(rows.iter().map(plain_row)));
    }
    let timeline =
        |run: &Value| serde_json::from_value::<Vec<Point>>(run["phases"][0]["timeline"].clone()).ok();
    let plots =
        results.of("puts").iter().filter_map(timeline).map(|points| ("one run", plot::throughput(&points)));
    page.add("Puts of the main job over time", &Vec::from_iter(plots));
    page
}

/// Formats the tables that have results, for the terminal.
pub fn text(results: &Results) -> String {
    let has_run = |table: &&Table| table.rows.iter().any(|row| !results.of(row.job).is_empty());
    let text = |table: &Table| format!("\n{}\n{}", table.title, markdown_with_ranges(table, results));
    TABLES.iter().filter(has_run).map(text).collect()
}

fn plain(markdown: &str) -> String {
    markdown.replace(['*', '`'], "")
}

/// Formats a Markdown table whose first row is the heading. `rule` sets the alignment of all columns but the first.
fn markdown(rows: &Cells, rule: &str) -> String {
    let mut lines = Vec::from_iter(rows.iter().map(|row| format!("| {} |\n", row.join(" | "))));
    lines.insert(1, format!("|---|{}\n", format!("{rule}|").repeat(rows[0].len() - 1)));
    lines.concat()
}

fn cells(table: &Table, results: &Results, detail: Detail) -> Cells {
    let mut heading = vec![String::new()];
    heading.extend(table.columns.iter().map(|column| column.title.to_owned()));
    let mut lines = vec![heading];
    for row in table.rows {
        let mut line = vec![row.label.to_owned()];
        line.extend(table.columns.iter().map(|column| cell(row, column, results, detail)));
        lines.push(line);
    }
    lines
}

fn cell(row: &Row, column: &Column, results: &Results, detail: Detail) -> String {
    if results.of(row.job).is_empty() {
        return "not measured".into();
    }
    // The job ran, but it doesn't report this metric.
    let Some(spread) = results.spread(row, column.pointer) else { return "–".into() };
    let [low, median, high] = spread.map(column.unit.unwrap_or(row.unit));
    if detail == Detail::Median || low == high {
        return median;
    }
    format!("{median} ({low} to {high})")
}

fn method(results: &Results) -> Cells {
    let row = |name: &str, text: String| vec![name.into(), text];
    let head = row("", "for all generated tables".into());
    let Some(Origin { machine, commit, is_trial }) = &results.origin else {
        return vec![head, row("commit", "not measured".into())];
    };
    let versions = Vec::from_iter(results.runs.values().filter_map(|runs| runs.first()?["version"].as_str()));
    // The overload benchmark causes failures on purpose. It is not counted, because its report has no `errors`
    // field.
    let phases = || results.runs.values().flatten().filter_map(|run| run["phases"].as_array()).flatten();
    let sum = |field: &str| phases().filter_map(|phase| phase[field].as_u64()).sum::<u64>().to_string();
    let gigabytes = machine.memory_bytes as f64 / 1e9;
    vec![
        head,
        row(
            "commit",
            format!(
                "{commit}{}",
                if *is_trial { "; a trial run, whose results are meaningless" } else { "" }
            ),
        ),
        row("machine", format!("{} CPUs ({}), {gigabytes:.0} GB of memory", machine.cores, machine.cpu)),
        row("system", format!("Linux {}, {}", machine.kernel, machine.disk.file_system)),
        row("peers", if versions.is_empty() { "none".into() } else { versions.join(", ") }),
        row("failed calls, except under overload", sum("errors")),
        row("elections during puts and gets", sum("elections")),
    ]
}

/// Lists the stalls of the open loop at half of the peak.
fn stalls(results: &Results) -> Cells {
    let mut lines = vec![["began after", "length", "highest latency", "late puts"].map(String::from).into()];
    let run = results.of(HALF_LOAD).first();
    for stall in run.and_then(|run| run["phases"][0]["stalls"].as_array()).into_iter().flatten() {
        let number = |name: &str| stall[name].as_f64().unwrap_or(0.0);
        lines.push(vec![
            format!("{:.1} s", number("seconds")),
            micros(number("length_seconds") * 1e6),
            micros(number("latency_max_seconds") * 1e6),
            count(number("operations")),
        ]);
    }
    if lines.len() == 1 {
        lines.push(
            [if run.is_some() { "no stall" } else { "not measured" }, "", "", ""].map(String::from).into(),
        );
    }
    lines
}

fn jobs(results: &Results) -> Cells {
    let rows = JOBS.iter().map(|job| {
        let runs =
            results.skipped.get(job.name).cloned().unwrap_or_else(|| results.of(job.name).len().to_string());
        // Show what was measured, even if the job's command has changed since.
        let recorded = results.of(job.name).first().and_then(|run| run["command"].as_str());
        let command = recorded.map_or_else(|| format!("floe-bench {}", job.line), String::from);
        vec![job.name.into(), format!("`{command}`"), runs]
    });
    [["job", "command", "runs"].map(String::from).into()].into_iter().chain(rows).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::analysis::figures::tables::PEERS;
    use crate::load::stalls::Stall;
    use serde_json::json;

    fn root() -> &'static Path {
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
    }

    #[test]
    fn generated_tables_and_plots_match_the_published_results() {
        let results = Results::read(&root().join(RESULTS).join("figures.json")).unwrap();
        let is_clean = |origin: &Origin| !origin.is_trial && !origin.commit.ends_with("-dirty");
        assert!(results.origin.as_ref().is_none_or(is_clean));
        for (path, text) in rewritten(root(), &results).unwrap() {
            let is_same = fs::read_to_string(&path).unwrap() == text;
            assert!(is_same, "{} differs from {RESULTS}: floe-bench figures --rewrite", path.display());
        }
    }

    #[test]
    fn readme_shows_medians_and_appendix_shows_ranges_without_changing_prose() {
        let run = |rate: f64| json!({"phases": [{"ops_per_second": rate, "ops_per_cpu_second": 7}]});
        let mut results = Results::default();
        results.runs.insert("puts".into(), [123_456.0, 99_949.0, 1_234_567.0].map(run).into());
        results.runs.insert("remote".into(), vec![json!({})]);
        results.runs.insert("shards".into(), [10.0, 20.0].map(run).into());
        let files = rewritten(root(), &results).unwrap();
        let [readme, _, appendix, ..] = &files[..] else { panic!("there are three documents") };
        let medians = ["| 123,000 | 7 |", "| 15 | 7 |"];
        let ranges = ["| 123,000 (99,900 to 1,230,000) | 7 |", "| 15 (10 to 20) | 7 |"];
        for ((path, text), rows) in [(readme, medians), (appendix, ranges)] {
            for row in rows.into_iter().chain(["| not measured | not measured |", "| – | – | – | – |"])
            {
                assert!(text.contains(row), "{row}: {text}");
            }
            let prose = |text: &str| String::from_iter(text.lines().filter(|line| !line.starts_with('|')));
            assert_eq!(prose(text), prose(&fs::read_to_string(path).unwrap()));
        }
    }

    #[test]
    fn appendix_lists_the_time_and_length_of_every_stall() {
        let mut results = Results::default();
        assert_eq!(stalls(&results)[1][0], "not measured");
        results.runs.insert(HALF_LOAD.into(), vec![json!({"phases": [{}]})]);
        assert_eq!(stalls(&results)[1][0], "no stall");
        let stall = Stall { seconds: 12.34, length_seconds: 0.25, latency_max_seconds: 0.125, operations: 7 };
        results.runs.insert(HALF_LOAD.into(), vec![json!({"phases": [{"stalls": [stall, stall]}]})]);
        assert_eq!(stalls(&results)[1..], [["12.3 s", "250 ms", "125 ms", "7"]; 2]);
    }

    #[test]
    fn peer_plot_scales_bars_to_the_highest_run_and_marks_missing_peers() {
        let run = |rate: f64| json!({"phases": [{"ops_per_cpu_second": rate}]});
        let mut results = Results::default();
        results.runs.insert("remote".into(), [1000.0, 4000.0, 2000.0].map(run).into());
        let svg = peers::svg(&results);
        for part in [r#"width="190""#, r#"d="M385 89H670""#, ">2,000<", ">not measured<"] {
            assert!(svg.contains(part), "{part}: {svg}");
        }
    }

    #[test]
    fn every_row_has_a_job_and_every_job_a_row() {
        let rows = || TABLES.iter().flat_map(|table| table.rows);
        let plotted = PEERS.iter().flat_map(|(_, rows)| rows.iter());
        assert!(
            rows().chain(HEADLINE.rows).chain(plotted).all(|row| JOBS.iter().any(|job| job.name == row.job))
        );
        assert!(JOBS.iter().all(|job| rows().any(|row| row.job == job.name)));
    }
}
