//! Finds operations that have become expensive, which no test of their results would notice.
//!
//! - `growth` measures each operation at two sizes, and fails if its cost grows faster than it should.
//! - `recipes` alternates this build with another one on the recipes of the data modeling page, and fails if this one
//!   is much slower.
//!
//! `.ci/costs` also builds these sources against the last release, so they may use only what that release has.

mod growth;
mod measure;
mod operations;
mod recipes;

use clap::Parser;
use std::path::PathBuf;
use std::process::ExitCode;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Check how the costs of Floe's operations grow, and compare its speed with another build.
#[derive(Parser)]
enum Command {
    /// Measure each operation at two sizes, of which one is ten times the other.
    Growth {
        /// Measure only the lines of the table that contain this text.
        #[arg(default_value = "")]
        filter: String,
    },
    /// Compare the rate of each recipe with that of another build of this program.
    Recipes {
        /// The other build.
        #[arg(long)]
        against: PathBuf,
        /// The number of runs of each build. The median of their ratios counts.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
        runs: u64,
        /// Run only the recipes whose names contain this text.
        #[arg(default_value = "")]
        filter: String,
    },
    /// Run one recipe, and print its operations per second.
    Rate {
        /// The recipe's name.
        recipe: String,
        /// Let all callers use the same keys.
        #[arg(long)]
        contended: bool,
    },
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Growth { filter } => growth::check(&filter),
        Command::Recipes { against, runs, filter } => recipes::compare(&against, runs, &filter),
        Command::Rate { recipe, contended } => {
            recipes::rate(&recipe, contended).map(|rate| println!("{rate}"))
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("costs: {error}");
            ExitCode::FAILURE
        }
    }
}
