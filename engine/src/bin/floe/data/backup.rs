//! `floe backup` and `floe restore`.

use crate::Failure;
use crate::cluster::Cluster;
use crate::key_range::RangeArgs;
use crate::output::{counted, counted_are, print_message};
use crate::spinner::Spinner;
use clap::Args;
use floe::backup::{self, BackupError, Options, Progress};
use indicatif::HumanDuration;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

#[derive(Args)]
struct CommonArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The backup's directory.
    dir: PathBuf,
    /// Include only keys with this prefix. The escapes \t, \n, \r, \\ and \xNN are supported.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Give up when a node or shard has been unavailable for this many seconds.
    #[arg(long, default_value = "3600", value_parser = floe::cli::units::seconds, value_name = "SECONDS")]
    patience: Duration,
}

/// Writes a consistent backup of the running cluster to a new directory.
///
/// The backup contains every write acknowledged before the command began, and each transaction completely or not at
/// all. It replaces an unfinished backup in the directory.
#[derive(Args)]
#[command(after_help = "Example:\n  floe backup --endpoints 127.0.0.1:7401 monday")]
pub struct BackupArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Read all files back at the end and verify their checksums.
    #[arg(long)]
    verify: bool,
    /// Continue the unfinished backup in the directory, if possible. It then lacks the writes since its first run.
    #[arg(long)]
    resume: bool,
}

/// Restores a backup into a cluster that has no rows in the backup's range.
///
/// All files are verified first. The cluster may have any number of nodes. Keep applications away until the restore has
/// finished.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe restore --verify monday\n  floe restore --endpoints 127.0.0.1:7401 monday"
)]
pub struct RestoreArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Only verify the files, and that the backup covers --prefix. This does not need a cluster.
    #[arg(long, conflicts_with = "resume")]
    verify: bool,
    /// Resume an interrupted restore. The cluster may already have rows, provided that all came from this backup.
    #[arg(long)]
    resume: bool,
    /// Delete the cluster's rows in the range first, once the backup is known to be intact and to have rows for it.
    #[arg(long, conflicts_with_all = ["verify", "resume"])]
    replace: bool,
    /// Don't set the backup's TTLs. The cluster's own rules still apply to the restored rows.
    #[arg(long, conflicts_with = "verify")]
    without_ttls: bool,
}

pub fn backup(BackupArgs { common, verify, resume }: &BackupArgs) -> Result<(), Failure> {
    let client = common.cluster.client()?;
    let dir = &common.dir;
    let mut options = common.options()?;
    options.resume = *resume;
    let done = with_progress("--resume", |show| backup::create(&client, dir, &options, show))?;
    print_message(&format!(
        "{} of {} {} in {}\n",
        counted(done.rows, "row"),
        counted(done.files, "shard"),
        if done.rows == 1 { "is" } else { "are" },
        dir.display()
    ));
    print_message(&describe_snapshot_time(&done));
    if done.is_resumed {
        print_message("this run resumed the backup of an earlier run, so it does not contain later writes\n");
    }
    if *verify { common.verify().map(drop) } else { Ok(()) }
}

pub fn restore(
    RestoreArgs { common, verify, resume, replace, without_ttls }: &RestoreArgs,
) -> Result<(), Failure> {
    if *verify {
        return Ok(crate::print(&describe_snapshot_time(&common.verify()?))?);
    }
    let client = common.cluster.client()?;
    let mut options = common.options()?;
    options.resume = *resume;
    options.replace = *replace;
    options.without_ttls = *without_ttls;
    let again = if *replace { "the same command" } else { "--resume" };
    let done = with_progress(again, |show| backup::restore(&client, &common.dir, &options, show))?;
    print_message(&format!("{} restored\n{}", counted_are(done.rows, "row"), describe_snapshot_time(&done)));
    if done.refused_pins.is_empty() {
        return Ok(());
    }
    let pins = done.refused_pins.join("\n      ");
    Err(Failure::Negative(format!("these pins aren't set; `floe pin` sets others:\n      {pins}")))
}

impl CommonArgs {
    fn options(&self) -> Result<Options, String> {
        if self.prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
            return Err(
                "--prefix is empty. Is a shell variable unset? To select every key, omit the option".into()
            );
        }
        let mut options = Options::default();
        options.range =
            RangeArgs { prefix: self.prefix.clone(), ..RangeArgs::default() }.parse_unchecked()?;
        options.patience = self.patience;
        Ok(options)
    }

    fn verify(&self) -> Result<Progress, Failure> {
        let done = with_progress("", |show| backup::verify(&self.dir, show))?;
        print_message(&format!(
            "{} is intact: {} in {}\n",
            self.dir.display(),
            counted(done.rows, "row"),
            counted(done.files, "file")
        ));
        let covered = done.range.clone().expect("the manifest has been read");
        print_message(&format!("it covers {}\n", backup::describe_range(&covered)));
        let range = self.options()?.range;
        if self.prefix.is_some() && !covered.covers(&range) {
            return Err(Failure::Negative(
                BackupError::NotCovered { range, covered: covered.into() }.to_string(),
            ));
        }
        Ok(done)
    }
}

/// Formats the time and age of the backup's snapshot.
fn describe_snapshot_time(done: &Progress) -> String {
    let known = done.taken_at.and_then(|seconds| {
        let at = time::OffsetDateTime::from_unix_timestamp(seconds.try_into().ok()?).ok()?;
        Some((at, SystemTime::from(at).elapsed().unwrap_or_default()))
    });
    let Some((at, age)) = known else { return "the backup does not record when it was taken\n".into() };
    let date = at.date();
    let (hour, minute, second) = at.to_hms();
    let age = HumanDuration(age);
    format!("the backup holds the state of {date} {hour:02}:{minute:02}:{second:02} UTC, and is {age} old\n")
}

/// Runs `work` with a progress spinner. After a transient failure, the error tells the operator to continue with
/// `resume_with`.
fn with_progress(
    resume_with: &str,
    work: impl FnOnce(&mut dyn FnMut(&Progress)) -> Result<Progress, BackupError>,
) -> Result<Progress, Failure> {
    let mut spinner = Spinner::new();
    let mut warned = 0;
    let done = work(&mut |progress| {
        for warning in progress.warnings[warned..].iter() {
            spinner.warn(warning);
        }
        warned = progress.warnings.len();
        spinner.show(progress);
    });
    done.map_err(|error| match error {
        BackupError::NotEmpty(_) => {
            Failure::Negative(format!("{error} ({resume_with})\n      --replace deletes the range first"))
        }
        BackupError::Damaged { .. }
        | BackupError::ForeignRow(_)
        | BackupError::NoRows(_)
        | BackupError::NotCovered { .. } => Failure::Negative(error.to_string()),
        _ if error.is_retryable() => Failure::Error(format!("{error}\n      resume with {resume_with}")),
        _ => Failure::Error(error.to_string()),
    })
}
