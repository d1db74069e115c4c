//! Tests whether two sets of runs differ significantly, using Student's t-test on the logarithms of a metric.

/// The two-sided 95 % critical values of Student's t, by degrees of freedom. Between two entries, the larger and
/// more conservative value is used.
const T_95: [(usize, f64); 9] =
    [(2, 4.30), (3, 3.18), (4, 2.78), (5, 2.57), (6, 2.45), (8, 2.31), (10, 2.23), (15, 2.13), (30, 2.04)];
/// The minimum total number of runs on both sides that is needed to estimate the noise. Both sides are assumed to
/// have the same variance.
pub const RUNS_MIN: usize = T_95[0].0 + 2;

/// The change in a metric between two sets of runs.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub struct Change {
    /// The geometric mean of the runs before.
    pub before: f64,
    /// The geometric mean of the runs after.
    pub after: f64,
    /// The relative difference between the means that chance alone exceeds in 5 % of cases. It is `None` with fewer
    /// than [`RUNS_MIN`] runs.
    pub noise: Option<f64>,
}

impl Change {
    /// Compares two non-empty sets of positive values.
    pub fn between(before: &[f64], after: &[f64]) -> Self {
        let [(mean_a, squares_a), (mean_b, squares_b)] = [before, after].map(|runs| {
            let mean = runs.iter().map(|run| run.ln()).sum::<f64>() / runs.len() as f64;
            (mean, runs.iter().map(|run| (run.ln() - mean).powi(2)).sum::<f64>())
        });
        let a = before.len();
        let b = after.len();
        let bound = T_95.iter().rfind(|(freedom, _)| freedom + 2 <= a + b);
        let noise = bound.map(|(_, t)| {
            let variance = (squares_a + squares_b) / (a + b - 2) as f64;
            (t * (variance / a as f64 + variance / b as f64).sqrt()).exp_m1()
        });
        Self { before: mean_a.exp(), after: mean_b.exp(), noise }
    }

    /// Whether one mean exceeds the other by more than the fraction `noise`.
    pub fn exceeds(&self, noise: f64) -> bool {
        // Means of equal values may differ by rounding.
        (self.after / self.before).ln().abs() > noise.ln_1p() + 1e-9
    }

    /// Formats the change as a percentage, such as "+12.3 %".
    pub fn percent(&self) -> String {
        format!("{:+.1} %", 100.0 * (self.after / self.before - 1.0))
    }
}
