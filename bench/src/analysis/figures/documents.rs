//! Renders the results as the tables and the plot in the documentation, and as one HTML page.
//!
//! In a Markdown file, each generated block is between the lines `<!-- figures: NAME -->` and `<!-- end -->`.

use super::jobs::JOBS;
use super::peers;
use super::results::{Origin, Results};
use super::scaling::SERIES;
use super::tables::{Column, HEADLINE, Row, TABLES, Table};
use crate::common::error::BenchError;
use crate::load::phase::Point;
use crate::report::page::Page;
use crate::report::plot;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory of the published results, relative to the repository root.
pub const RESULTS: &str = "bench/results";
/// The directory of the plots, relative to the repository root.
const IMAGES: &str = "docs/src/images";
const END: &str = "<!-- end -->";

type Cells = Vec<Vec<String>>;

/// Returns the new text of each document under `root`, with its blocks regenerated from `results`, followed by the
/// plots. It writes nothing, and fails if a marker is missing.
pub fn rewritten(root: &Path, results: &Results) -> Result<Vec<(PathBuf, String)>, BenchError> {
    let block = |table: &Table| (table.name, markdown(&cells(table, results), "---:"));
    let about = [("method", markdown(&method(results), "---")), ("jobs", markdown(&jobs(results), "---"))];
    let documents = [
        ("README.md", vec![block(&HEADLINE)]),
        ("docs/src/performance.md", TABLES.iter().map(block).chain(about).collect()),
    ];
    let rewrite = |(path, blocks): (&str, Vec<(&str, String)>)| {
        let path = root.join(path);
        let mut text = fs::read_to_string(&path).map_err(BenchError::file(&path))?;
        for (name, block) in blocks {
            let marker = format!("<!-- figures: {name} -->");
            let begin = text.find(&marker).map(|at| at + marker.len());
            let next = |begin: usize| Some(begin..begin + text[begin..].find("<!--")?);
            let Some(old) = begin.and_then(next).filter(|old| text[old.end..].starts_with(END)) else {
                return Err(BenchError::Figures(format!("{} lacks {marker} or its {END}", path.display())));
            };
            text.replace_range(old, &format!("\n\n{block}\n"));
        }
        Ok((path, text))
    };
    let plots = SERIES
        .iter()
        .map(|series| (format!("puts-by-{}", series.what), series.svg(results)))
        .chain([("peers".into(), peers::svg(results))]);
    let plots = plots.map(|(name, svg)| Ok((root.join(IMAGES).join(format!("{name}.svg")), svg)));
    documents.into_iter().map(rewrite).chain(plots).collect()
}

/// Builds the HTML page, which has every table along with plots of its first two columns.
pub fn page(results: &Results) -> Page {
    let mut page = Page::default();
    page.add("Method", &[]);
    page.add_table(&method(results));
    for table in &TABLES {
        let plot = |&Column(title, pointer, unit): &Column| {
            let bar = |row: &Row| Some((plain(row.0), results.spread(row, pointer)?));
            let bars = Vec::from_iter(table.rows.iter().filter_map(bar));
            // The rows of a single-column table have different units, so they can't share a plot.
            let is_drawn = !bars.is_empty() && table.columns.len() > 1;
            is_drawn.then(|| (title, plot::ranges(&bars, unit.unwrap_or(table.rows[0].3))))
        };
        page.add(table.title, &Vec::from_iter(table.columns.iter().take(2).filter_map(plot)));
        page.add_table(&Vec::from_iter(
            cells(table, results).iter().map(|row| row.iter().map(|it| plain(it)).collect()),
        ));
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
    let has_run = |table: &&Table| table.rows.iter().any(|row| !results.of(row.1).is_empty());
    let text = |table: &Table| format!("\n{}\n{}", table.title, markdown(&cells(table, results), "---:"));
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

fn cells(table: &Table, results: &Results) -> Cells {
    let cell = |row: &Row, &Column(_, pointer, unit): &Column| match results
        .spread(row, pointer)
        .map(|spread| spread.map(unit.unwrap_or(row.3)))
    {
        None if results.of(row.1).is_empty() => "not measured".into(),
        None => "–".into(),
        Some([low, median, high]) if low == high => median,
        Some([low, median, high]) => format!("{median} ({low} to {high})"),
    };
    let head =
        [""].into_iter().chain(table.columns.iter().map(|column| column.0)).map(String::from).collect();
    let line =
        |row: &Row| [row.0.into()].into_iter().chain(table.columns.iter().map(|it| cell(row, it))).collect();
    [head].into_iter().chain(table.rows.iter().map(line)).collect()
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

fn jobs(results: &Results) -> Cells {
    let rows = JOBS.iter().map(|job| {
        let runs =
            results.skipped.get(job.name).cloned().unwrap_or_else(|| results.of(job.name).len().to_string());
        vec![job.name.into(), format!("`floe-bench {}`", job.line), runs]
    });
    [["job", "command", "runs"].map(String::from).into()].into_iter().chain(rows).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::analysis::figures::tables::PEERS;
    use serde_json::json;

    fn root() -> &'static Path {
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
    }

    #[test]
    fn the_documents_show_the_published_results() {
        let results = Results::read(&root().join(RESULTS).join("figures.json")).unwrap();
        let is_clean = |origin: &Origin| !origin.is_trial && !origin.commit.ends_with("-dirty");
        assert!(results.origin.as_ref().is_none_or(is_clean));
        for (path, text) in rewritten(root(), &results).unwrap() {
            let is_same = fs::read_to_string(&path).unwrap() == text;
            assert!(is_same, "{} differs from {RESULTS}: floe-bench figures --rewrite", path.display());
        }
    }

    #[test]
    fn a_cell_has_the_median_and_the_range_and_the_prose_stays() {
        let run = |rate: f64| json!({"phases": [{"ops_per_second": rate, "ops_per_cpu_second": 7}]});
        let mut results = Results::default();
        results.runs.insert("puts".into(), [123_456.0, 99_949.0, 1_234_567.0].map(run).into());
        results.runs.insert("remote".into(), vec![json!({})]);
        results.runs.insert("shards".into(), [10.0, 20.0].map(run).into());
        let (path, text) = &rewritten(root(), &results).unwrap()[0];
        for row in [
            "| 123,000 (99,900 to 1,230,000) | 7 |",
            "| 15 (10 to 20) | 7 |",
            "| not measured | not measured |",
            "| – | – |",
        ] {
            assert!(text.contains(row), "{row}: {text}");
        }
        let prose = |text: &str| String::from_iter(text.lines().filter(|line| !line.starts_with('|')));
        assert_eq!(prose(text), prose(&fs::read_to_string(path).unwrap()));
    }

    #[test]
    fn the_plot_scales_bars_to_the_highest_run_and_marks_missing_peers() {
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
            rows().chain(HEADLINE.rows).chain(plotted).all(|row| JOBS.iter().any(|job| job.name == row.1))
        );
        assert!(JOBS.iter().all(|job| rows().any(|row| row.1 == job.name)));
    }
}
