//! `floe-bench watch` measures how much watches slow down puts, how quickly they deliver events, and how fast rows
//! with a TTL expire.

use crate::common::data_dir::DataDir;
use crate::common::error::BenchError;
use crate::common::options::{Output, positive, shard_count};
use crate::common::setup::Setup;
use crate::common::text::{micros, whole};
use crate::load::executor::{self, Timers};
use crate::load::phase::{Job, PhasePlan};
use crate::load::testbed::Testbed;
use crate::measure::latency::{self, Latency};
use crate::measure::usage;
use crate::report::{ReportHeader, write_json};
use clap::{Args, value_parser};
use floe::watch::{Change, Event, WatchIter};
use floe::{Client, Error};
use serde::Serialize;
use std::time::{Duration, Instant};

/// The key for individual puts. It cannot collide with the callers' keys, which are longer.
const KEY: &str = "watched";
/// The variants alternate in intervals of at most this length, because the machine's speed drifts by more than a watch
/// costs.
const INTERVAL_SECONDS: f64 = 2.0;
/// The benchmark fails if rows have not expired after this long.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(600);

/// The options of `watch`.
#[derive(Args, Clone, Debug)]
pub struct WatchOptions {
    /// Duration of each put phase
    #[arg(long, default_value = "10", value_parser = positive)]
    seconds: f64,
    /// Number of shards
    #[arg(long, default_value_t = 48, value_parser = shard_count())]
    shards: u32,
    /// Number of rows, with 128-byte values
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1..))]
    keys: u32,
    /// Number of concurrent writers, and later of watchers on a single key
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u32).range(1..))]
    concurrency: u32,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    head: ReportHeader,
    /// The results with no watch, with a stalled consumer, and with a consumer that reads all events.
    puts_per_cpu_second: [f64; 3],
    /// The number of gaps that the active consumer saw.
    gaps: u64,
    /// The throughput of a scan, and that of a watch's initial rows.
    rows_per_second: [f64; 2],
    /// The time from a put's acknowledgement until its event arrives.
    delay_us: Latency,
    /// The CPU time per delivered event, when all watchers watch the same key.
    event_cpu_us: f64,
    expired_per_cpu_second: f64,
}

#[derive(Default)]
struct EventCounts {
    rows: u64,
    changes: u64,
    gaps: u64,
}

impl EventCounts {
    fn take_until(&mut self, events: &mut WatchIter, is_last: fn(&Event) -> bool) -> Result<(), Error> {
        for event in events {
            match event? {
                event if is_last(&event) => break,
                Event::Rows { rows, .. } => self.rows += rows.len() as u64,
                Event::Changes { changes, .. } => self.changes += changes.len() as u64,
                event => self.gaps += u64::from(matches!(event, Event::Gap { .. })),
            }
        }
        Ok(())
    }
}

fn is_caught_up(event: &Event) -> bool {
    *event == Event::CaughtUp
}

fn is_of_key(event: &Event) -> bool {
    matches!(event, Event::Changes { changes, .. } if matches!(&changes[0], Change::Put { key, .. } if key == KEY))
}

/// Runs the benchmark. Returns false if a value, a row or an event is missing.
pub fn run(options: &WatchOptions) -> Result<bool, BenchError> {
    let &WatchOptions { seconds, shards, keys, concurrency, .. } = options;
    if keys < concurrency {
        return Err(BenchError::TooFewKeys { keys, concurrency });
    }
    let data_dir = DataDir::new(options.output.dir.as_deref(), false)?;
    let setup = Setup { shards: vec![shards], keys, ..Setup::default() };

    let open = |name| {
        let dir = data_dir.path().join(name);
        std::fs::create_dir(&dir).map_err(BenchError::file(&dir))?;
        Testbed::open(&setup, &dir).and_then(|mut testbed| testbed.load().map(|()| testbed))
    };
    let mut unwatched = open("unwatched")?;
    let mut testbed = open("watched")?;
    let mut missing = 0;
    let (puts_per_cpu_second, gaps) = measure_put_rates(&mut unwatched, &mut testbed, options, &mut missing)?;
    unwatched.close();

    let client = &testbed.client().exactly_once();
    let [unwatched, stalled, consumed] = puts_per_cpu_second;
    let report = Report {
        head: ReportHeader::new("watch", data_dir.path()),
        puts_per_cpu_second,
        gaps,
        rows_per_second: first_rows(client, &mut missing)?,
        delay_us: delay(client, (seconds * 100.0).ceil() as u32)?,
        event_cpu_us: cpu_per_event(client, concurrency, (seconds * 10.0).ceil() as u32)?,
        expired_per_cpu_second: f64::from(keys) / expire(client)?.as_secs_f64(),
    };
    testbed.close();

    let [scanned, loaded] = report.rows_per_second.map(whole);
    let delay = report.delay_us;
    println!("puts per CPU second: {} without a watch", whole(unwatched));
    println!("  {:.2} of that with a stalled consumer", stalled / unwatched);
    println!("  {:.2} of that with a consumer that reads every event ({gaps} gaps)", consumed / unwatched);
    println!("initial load: {loaded} rows per second, against {scanned} for a scan");
    println!(
        "delay from a put's response to its event: p50 {}, p99 {}",
        micros(delay.p50),
        micros(delay.p99)
    );
    println!("{concurrency} watchers of one key: {} of CPU time per event", micros(report.event_cpu_us));
    println!("expired rows per CPU second: {}", whole(report.expired_per_cpu_second));
    println!("{missing} values, rows or events are missing");
    write_json(&report, options.output.json.as_deref())?;
    data_dir.close(missing > 0);
    Ok(missing == 0)
}

/// Returns the three put rates, and the number of gaps that the consumer saw. A shard keeps recording changes after
/// a watch ends, so the unwatched puts use a separate cluster.
fn measure_put_rates(
    unwatched: &mut Testbed,
    watched: &mut Testbed,
    options: &WatchOptions,
    missing: &mut u64,
) -> Result<([f64; 3], u64), Error> {
    let intervals = (options.seconds / INTERVAL_SECONDS).ceil();
    let client = &watched.client().exactly_once();
    let seconds = options.seconds / intervals;
    let plan = PhasePlan::new(Job::Work { reads_percent: 0 }, options.concurrency, seconds / 10.0, seconds);
    // One consumer has to keep up for a whole phase, because buffering could hide a slow one during a short interval.
    let whole = PhasePlan::new(Job::Work { reads_percent: 0 }, options.concurrency, 0.0, options.seconds);
    let mut gaps = 0;
    let mut unseen = 0;

    let mut measure = |testbed: &mut Testbed, name, plan: &PhasePlan| {
        let outcome = testbed.measure(name, plan);
        *missing += outcome.tally.lost + outcome.tally.wrong;
        (outcome.tally.ops(), outcome.cpu)
    };
    let mut count_events = |((puts, cpu), seen): ((u64, Duration), EventCounts)| {
        gaps += seen.gaps;
        unseen += if seen.gaps == 0 { puts.saturating_sub(seen.changes) } else { 0 };
        (puts, cpu)
    };

    count_events(with_consumer(client, || measure(watched, "one consumer", &whole))?);
    // Give the other cluster the same amount of load, so that both are in a comparable state.
    measure(unwatched, "no consumer", &whole);

    let mut sums = [(0, Duration::ZERO); 3];
    for _ in 0..intervals as u64 {
        let alone = measure(unwatched, "unwatched", &plan);
        let stalled = changes_of(client, "").map(|_consumer| measure(watched, "stopped", &plan))?;
        let consumed = count_events(with_consumer(client, || measure(watched, "consumer", &plan))?);
        for (sum, (puts, cpu)) in sums.iter_mut().zip([alone, stalled, consumed]) {
            *sum = (sum.0 + puts, sum.1 + cpu);
        }
    }
    *missing += unseen;
    Ok((sums.map(|(puts, cpu)| puts as f64 / cpu.as_secs_f64()), gaps))
}

fn changes_of(client: &Client, prefix: &str) -> Result<WatchIter, Error> {
    let mut events = client.watch_prefix(prefix).changes_only().into_iter();
    EventCounts::default().take_until(&mut events, is_caught_up).map(|()| events)
}

/// Runs `work` while another thread consumes all events. A put of `KEY` afterwards tells that thread to finish.
fn with_consumer<T>(client: &Client, work: impl FnOnce() -> T) -> Result<(T, EventCounts), Error> {
    let mut events = changes_of(client, "")?;
    let mut seen = EventCounts::default();
    let own = client.clone();
    let consumer = std::thread::spawn(move || {
        seen.take_until(&mut events, is_of_key)?;
        // Other shards may still have undelivered events.
        let mut rest = own.watch(..).changes_only().resume(events.cursor()).into_iter();
        seen.take_until(&mut rest, is_caught_up).map(|()| seen)
    });
    let done = work();
    // Repeat the put, because its event may be lost in a gap.
    while !consumer.is_finished() {
        client.put_blocking(KEY, "")?;
    }
    Ok((done, consumer.join().expect("the consumer doesn't panic")?))
}

fn first_rows(client: &Client, missing: &mut u64) -> Result<[f64; 2], Error> {
    let mut seen = EventCounts::default();
    let mut rows = 0;
    let mut times = [Duration::ZERO; 2];
    for _ in 0..5 {
        let began = Instant::now();
        client.scan_range(..).into_iter().try_for_each(|row| row.map(|_| rows += 1))?;
        let scanned = Instant::now();
        seen.take_until(&mut client.watch(..).into_iter(), is_caught_up)?;
        times = [times[0] + (scanned - began), times[1] + scanned.elapsed()];
    }
    *missing += seen.rows.abs_diff(rows);
    Ok(times.map(|time| rows as f64 / time.as_secs_f64()))
}

/// Measures the delay from a put's acknowledgement to its event. The watch is only polled after the acknowledgement
/// here, so a consumer that is already waiting would get the event sooner.
fn delay(client: &Client, puts: u32) -> Result<Latency, Error> {
    let mut events = changes_of(client, KEY)?;
    let mut delays = latency::histogram();
    for _ in 0..puts {
        let acknowledged_at = client.put_blocking(KEY, "").map(|_| Instant::now())?;
        EventCounts::default().take_until(&mut events, is_of_key)?;
        latency::record(&mut delays, acknowledged_at);
    }
    Ok(latency::latency(&delays))
}

/// Measures the CPU microseconds per event with many watchers of one key. Each put is sent after all watchers have
/// received the previous event.
fn cpu_per_event(client: &Client, watchers: u32, puts: u32) -> Result<f64, Error> {
    let cursor = &changes_of(client, KEY)?.cursor();
    let before = usage::cpu_time();
    let mut streams =
        Vec::from_iter((0..watchers).map(|_| client.watch_prefix(KEY).resume(cursor.clone()).stream()));
    let failure = &std::cell::Cell::new(Ok(()));
    for _ in 0..puts {
        let put = client.put(KEY, "");
        executor::run(
            streams.iter_mut().map(async |stream| {
                while let Some(event) = stream.next().await {
                    match event {
                        Ok(Event::Gap { .. }) => break,
                        Ok(event) if is_of_key(&event) => break,
                        Ok(_) => {}
                        Err(error) => {
                            failure.set(Err(error));
                            break;
                        }
                    }
                }
            }),
            &Timers::default(),
        );
        put.wait()?;
        failure.replace(Ok(()))?;
    }
    Ok((usage::cpu_time() - before).as_secs_f64() * 1e6 / f64::from(watchers) / f64::from(puts))
}

/// Compacts all rows into SSTables, sets a TTL of one second, and returns the CPU time until they have all expired.
fn expire(client: &Client) -> Result<Duration, BenchError> {
    client.admin().compact_blocking(.., |_| {}).map_err(Error::from)?;
    let began = Instant::now();
    let before = usage::cpu_time();
    client.admin().set_ttl_blocking(.., Some(Duration::from_secs(1)))?;
    while client.per_shard().scan_range(..).limit(1).into_iter().next().is_some() {
        if began.elapsed() > EXPIRY_TIMEOUT {
            return Err(BenchError::Command {
                message: format!("rows did not expire within {EXPIRY_TIMEOUT:?}"),
            });
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(usage::cpu_time() - before)
}
