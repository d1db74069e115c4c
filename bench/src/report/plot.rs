//! Draws the SVG plots for HTML reports.

use crate::common::text::{micros, whole};
use crate::load::phase::Point;
use crate::measure::parts::Parts;
use hdrhistogram::Histogram;
use plotters::prelude::*;

/// The size of a plot. Three of them fit side by side.
pub const SIZE: (u32, u32) = (425, 280);
const FONT: (&str, u32) = ("sans-serif", 14);
const INK: RGBColor = RGBColor(31, 105, 170);
/// Percentiles are drawn up to this many nines, which is p99.99.
const NINES_MAX: u32 = 4;

type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

fn svg(size: (u32, u32), draw: impl FnOnce(&mut ChartBuilder<'_, '_, SVGBackend<'_>>) -> Drawn) -> String {
    let mut text = String::new();
    {
        let area = SVGBackend::with_string(&mut text, size).into_drawing_area();
        let mut builder = ChartBuilder::on(&area);
        builder.margin(10).margin_right(25).x_label_area_size(40).y_label_area_size(80);
        draw(&mut builder).and_then(|()| area.present()).expect("writing to a String cannot fail");
    }
    text
}

/// An axis from 0 to a little beyond the highest value.
fn axis(values: impl Iterator<Item = f64>) -> std::ops::Range<f64> {
    0.0..1.05 * values.fold(0.01, f64::max)
}

/// Plots operations per second over time.
pub fn throughput(timeline: &[Point]) -> String {
    let points = || timeline.iter().map(|point| (point.seconds, point.ops_per_second));
    svg(SIZE, |builder| {
        let mut chart =
            builder.build_cartesian_2d(axis(points().map(|at| at.0)), axis(points().map(|at| at.1)))?;
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).label_style(FONT).x_desc("seconds");
        mesh.y_label_formatter(&|rate| format!("{}/s", whole(*rate))).draw()?;
        chart.draw_series(LineSeries::new(points(), INK.stroke_width(2))).map(drop)
    })
}

/// Plots a metric against the number of `what`, which is on a logarithmic axis. `label` formats a value.
pub fn by_count(what: &str, points: &[(u32, f64)], label: impl Fn(f64) -> String) -> String {
    let mut points: Vec<_> = points.iter().map(|&(count, value)| (f64::from(count).log10(), value)).collect();
    points.sort_by(|a, b| a.0.total_cmp(&b.0));
    let low = points.first().map_or(0.0, |at| at.0.floor());
    let high = points.last().map_or(0.0, |at| at.0).max(low + 1.0);
    svg(SIZE, |builder| {
        let mut chart = builder.build_cartesian_2d(low..high, axis(points.iter().map(|at| at.1)))?;
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).label_style(FONT).x_desc(what).x_labels((high - low) as usize + 1);
        mesh.x_label_formatter(&|power| whole(10f64.powf(*power)))
            .y_label_formatter(&|value| label(*value))
            .draw()?;
        chart.draw_series(points.iter().map(|&at| Circle::new(at, 4, INK.filled())))?;
        chart.draw_series(LineSeries::new(points.iter().copied(), INK.stroke_width(2))).map(drop)
    })
}

/// Draws a wide plot over time, with a labeled vertical line at each of `marks`. `label` formats a value.
pub fn marked(points: &[(f64, f64)], marks: &[(f64, &str)], label: impl Fn(f64) -> String) -> String {
    svg((3 * SIZE.0, SIZE.1), |builder| {
        let top = 1.1 * axis(points.iter().map(|at| at.1)).end;
        let mut chart = builder.build_cartesian_2d(axis(points.iter().map(|at| at.0)), 0.0..top)?;
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0)
            .label_style(FONT)
            .x_desc("seconds")
            .y_label_formatter(&|value| label(*value))
            .draw()?;
        for &(at, name) in marks {
            chart.draw_series(LineSeries::new([(at, 0.0), (at, top)], RED))?;
            chart.draw_series([EmptyElement::at((at, top)) + Text::new(name.to_owned(), (4, 2), FONT)])?;
        }
        chart.draw_series(LineSeries::new(points.iter().copied(), INK.stroke_width(2))).map(drop)
    })
}

/// Plots latency by percentile from a histogram of nanoseconds. Both axes are logarithmic.
pub fn percentiles(nanos: &Histogram<u64>) -> String {
    let quantile = |nines: f64| 1.0 - 0.1f64.powf(nines);
    let at = |nines: f64| (nanos.value_at_quantile(quantile(nines)) as f64 / 1e3).max(0.1).log10();
    let points = (0..=10 * NINES_MAX).map(|step| f64::from(step) / 10.0).map(|nines| (nines, at(nines)));
    let last = f64::from(NINES_MAX);
    let low = at(0.0).floor();
    let high = at(last).floor() + 1.0;
    let name = |nines: &f64| format!("p{}", (1e4 * quantile(*nines)).round() / 100.0);
    svg(SIZE, |builder| {
        let mut chart = builder.build_cartesian_2d(0.0..last, low..high)?;
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).label_style(FONT).x_labels(NINES_MAX as usize + 1).x_label_formatter(&name);
        mesh.y_labels((high - low) as usize + 1)
            .y_label_formatter(&|power| micros(10f64.powf(*power)))
            .draw()?;
        chart.draw_series(LineSeries::new(points, INK.stroke_width(2))).map(drop)
    })
}

/// Draws a bar chart of CPU time by kind of thread.
pub fn parts(parts: &Parts) -> String {
    let total = parts.values().sum::<f64>().max(1e-9);
    svg(SIZE, |builder| {
        builder.y_label_area_size(15);
        let mut chart = builder.build_cartesian_2d(axis(parts.values().copied()), 0.0..parts.len() as f64)?;
        chart
            .configure_mesh()
            .disable_mesh()
            .disable_y_axis()
            .label_style(FONT)
            .x_desc("CPU seconds")
            .draw()?;
        for (row, (name, &seconds)) in parts.iter().rev().enumerate() {
            let area = chart.plotting_area();
            let row = row as f64;
            area.draw(&Rectangle::new([(0.0, row + 0.15), (seconds, row + 0.55)], INK.filled()))?;
            area.draw(&Text::new(
                format!("{name}: {:.0} %", 100.0 * seconds / total),
                (0.0, row + 0.9),
                FONT,
            ))?;
        }
        Ok(())
    })
}

/// Draws a bar for each median, with a line from the minimum to the maximum. `label` formats a value.
pub fn ranges(bars: &[(String, [f64; 3])], label: impl Fn(f64) -> String) -> String {
    svg((3 * SIZE.0 / 2, 60 + 44 * bars.len() as u32), |builder| {
        builder.y_label_area_size(15);
        let mut chart =
            builder.build_cartesian_2d(axis(bars.iter().map(|bar| bar.1[2])), 0.0..bars.len() as f64)?;
        let mut mesh = chart.configure_mesh();
        mesh.disable_mesh().disable_y_axis().label_style(FONT);
        mesh.x_labels(6).x_label_formatter(&|value| label(*value)).draw()?;
        for (row, &(ref name, [low, median, high])) in bars.iter().rev().enumerate() {
            let area = chart.plotting_area();
            let row = row as f64;
            area.draw(&Rectangle::new([(0.0, row + 0.15), (median, row + 0.55)], INK.mix(0.6).filled()))?;
            area.draw(&PathElement::new([(low, row + 0.35), (high, row + 0.35)], BLACK.stroke_width(2)))?;
            area.draw(&Text::new(format!("{name}: {}", label(median)), (0.0, row + 0.9), FONT))?;
        }
        Ok(())
    })
}

/// Draws a scatter plot of tuning trials, with throughput against p99 latency in microseconds. The points of the
/// Pareto front are connected, and numbered from 1.
pub fn front(all: &[(f64, f64)], defaults: &[(f64, f64)], front: &[(f64, f64)]) -> String {
    svg((2 * SIZE.0, 3 * SIZE.1 / 2), |builder| {
        let mut chart =
            builder.build_cartesian_2d(span(all.iter().map(|at| at.0)), span(all.iter().map(|at| at.1)))?;
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).label_style(FONT).x_desc("operations per second");
        mesh.x_label_formatter(&|rate| whole(*rate)).y_label_formatter(&|time| micros(*time)).draw()?;
        chart.draw_series(all.iter().map(|&at| Circle::new(at, 4, INK.mix(0.5).filled())))?;
        chart.draw_series(defaults.iter().map(|&at| Cross::new(at, 5, RED.stroke_width(2))))?;
        chart.draw_series(LineSeries::new(front.iter().copied(), INK.stroke_width(2)))?;
        let label =
            |(number, &at): (u32, _)| EmptyElement::at(at) + Text::new(number.to_string(), (6, -14), FONT);
        chart.draw_series((1..).zip(front).map(label)).map(drop)
    })
}

/// Returns an axis range that covers the values, which must be positive, with a margin on both sides.
pub fn span(values: impl Iterator<Item = f64> + Clone) -> std::ops::Range<f64> {
    0.95 * values.clone().fold(f64::MAX, f64::min)..1.05 * values.fold(0.0, f64::max)
}
