//! Runs plans and scenarios on a pool of threads, and reports a panic as a failure of the one that caused it.

use floe_sim::explorer::{self, Scenario, explore};
use floe_sim::plan::RunPlan;
use floe_sim::run::{Report, run};
use std::cell::Cell;
use std::panic;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

/// One run of the cluster simulator or of the explorer.
pub enum Run {
    Cluster(Box<RunPlan>),
    Explorer(Scenario),
}

/// How a run has ended.
pub enum Outcome {
    Cluster(Box<Report>),
    Explorer(explorer::Report),
    Panic(String),
}

/// A finished run.
pub struct RunResult {
    /// The index of its plan.
    pub number: usize,
    pub seed: u64,
    pub outcome: Outcome,
    /// Whether the run reached the line of its planted bug.
    pub has_reached_bug: bool,
    /// Whether the thread that ran it survives to run the next plan.
    thread_survives: bool,
}

impl RunResult {
    /// Returns the violated property and the details, if the run failed.
    pub fn failure(&self) -> Option<(String, String)> {
        match &self.outcome {
            Outcome::Cluster(report) => report.failure.clone(),
            Outcome::Explorer(report) => {
                report.violation.clone().map(|violation| (violation.property.into(), violation.detail))
            }
            Outcome::Panic(message) => Some(("panic".into(), message.clone())),
        }
    }

    /// The report of a cluster's run that did not panic.
    pub fn report(&self) -> Option<&Report> {
        if let Outcome::Cluster(report) = &self.outcome { Some(report) } else { None }
    }

    /// Formats the seed and the hash of its trace, or `panic`, followed by the violated property if there is one.
    pub fn hash_line(&self) -> String {
        let hash = match &self.outcome {
            Outcome::Cluster(report) => report.hash.clone(),
            Outcome::Explorer(report) => format!("{:016x}", report.hash),
            Outcome::Panic(_) => "panic".into(),
        };
        let failed = self.failure().map(|(property, _)| format!(" FAILED {property}"));
        format!("{} {hash}{}", self.seed, failed.unwrap_or_default())
    }
}

thread_local! {
    /// The index and seed of the plan that this thread is running, and the channel on which to report a panic.
    static RUNNING: Cell<Option<(usize, u64, Sender<RunResult>)>> = const { Cell::new(None) };
}

/// Installs a panic hook that reports a panic as a failure of the running plan.
///
/// If panics abort the process, the hook parks the thread forever instead of returning, and `run_all` starts a
/// replacement.
pub fn report_panics() {
    panic::set_hook(Box::new(|info| {
        let Some((number, seed, sender)) = RUNNING.take() else {
            return eprintln!("{info}");
        };
        let trace = std::backtrace::Backtrace::force_capture().to_string();
        let is_ours =
            |line: &&str| ["raft/src", "shard/src", "engine/", "tests/"].iter().any(|dir| line.contains(dir));
        let ours = trace.lines().filter(is_ours).take(12).collect::<Vec<_>>().join("\n");
        let thread_survives = cfg!(panic = "unwind");
        // The receiver is gone only if the process is exiting anyway.
        let _ = sender.send(RunResult {
            number,
            seed,
            has_reached_bug: take_reached(),
            outcome: Outcome::Panic(format!("{info}\n{ours}")),
            thread_survives,
        });
        if !thread_survives {
            loop {
                std::thread::park();
            }
        }
    }));
}

/// Runs plans on `jobs` threads. Results arrive in the order of completion. Dropping the receiver stops the
/// threads.
pub fn run_all(
    jobs: usize,
    plans: impl IntoIterator<Item = Run, IntoIter: Send + 'static>,
) -> Receiver<RunResult> {
    let (results, receiver) = channel();
    let queue = Arc::new(Mutex::new(plans.into_iter().enumerate()));
    let (sender, finished) = channel();
    let spawn = move || {
        let sender = sender.clone();
        let queue = queue.clone();
        std::thread::spawn(move || {
            let next = || queue.lock().ok()?.next();
            while next().is_some_and(|(number, plan)| run_one(number, plan, &sender)) {}
        });
    };
    for _ in 0..jobs.max(1) {
        spawn();
    }
    std::thread::spawn(move || {
        // `spawn` holds a sender, so this loop ends only when the receiver of the results is gone.
        for done in finished {
            if !done.thread_survives {
                spawn();
            }
            if results.send(done).is_err() {
                break;
            }
        }
    });
    receiver
}

/// Runs one plan and sends its result. Returns false if the receiver is gone.
fn run_one(number: usize, work: Run, sender: &Sender<RunResult>) -> bool {
    let seed = match &work {
        Run::Cluster(plan) => plan.seed,
        Run::Explorer(scenario) => scenario.seed,
    };
    RUNNING.set(Some((number, seed, sender.clone())));
    let outcome = panic::catch_unwind(|| match work {
        Run::Cluster(plan) => Outcome::Cluster(run(*plan).into()),
        Run::Explorer(scenario) => Outcome::Explorer(explore(&scenario)),
    });
    RUNNING.set(None);
    // The hook has already reported a panic.
    outcome.map_or(true, |outcome| {
        sender
            .send(RunResult { number, seed, has_reached_bug: take_reached(), outcome, thread_survives: true })
            .is_ok()
    })
}

fn take_reached() -> bool {
    #[cfg(feature = "planted")]
    return floe_raft::Bug::take_reached();
    #[cfg(not(feature = "planted"))]
    false
}
