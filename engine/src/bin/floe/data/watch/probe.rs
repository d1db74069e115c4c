//! [`Probe`] enforces `floe watch --patience`.
//!
//! The watch stream cannot do that alone. Its long polls wait at an idle shard's leader for up to ten seconds,
//! so it cannot tell an unresponsive shard from an idle one any sooner, and its timeout starts only after that. The
//! probe instead asks each shard of the range for its size, which a leader answers immediately.

use floe::{Client, KeyRange, ReadError};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};

/// The number of probes per `timeout`. An unresponsive shard is therefore reported at most an eighth of that time
/// late.
const PROBES_PER_TIMEOUT: u32 = 8;
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The pause is at least this many times as long as the last probe, which bounds the load on a range of many shards.
const PAUSE_FACTOR: u32 = 10;

/// Holds the error of a shard that has been unresponsive for too long, once there is one.
pub struct Probe(Arc<OnceLock<ReadError>>);

impl Probe {
    /// Starts probing in the background, until the process ends.
    pub fn start(client: &Client, range: KeyRange, timeout: Duration) -> Result<Self, String> {
        let admin = client.with_timeout(timeout).admin();
        let failure = Arc::new(OnceLock::new());
        let probe = Self(failure.clone());
        let command = thread::current();
        crate::spawn("floe-probe", move || {
            let mut pause = Duration::ZERO;
            loop {
                thread::sleep(pause.max(timeout / PROBES_PER_TIMEOUT).max(PAUSE_MIN));
                let began = Instant::now();
                match admin.size_of_blocking(range.clone()) {
                    Ok(_) => pause = (began.elapsed() * PAUSE_FACTOR).min(timeout),
                    Err(error) if error.is_retryable() && began.elapsed() >= timeout => {
                        failure.get_or_init(|| error);
                        return command.unpark();
                    }
                    // A prompt rejection means that the shard is responding. If it affects the watch too, the
                    // stream reports it.
                    Err(_) => {}
                }
            }
        })?;
        Ok(probe)
    }

    /// The stream's next item, or the probe's error if the stream has nothing ready. It must be awaited on the thread
    /// that started the probe.
    pub async fn guard<T>(
        &self,
        next: impl Future<Output = Option<Result<T, ReadError>>>,
    ) -> Option<Result<T, ReadError>> {
        let mut next = pin!(next);
        poll_fn(|context| match (next.as_mut().poll(context), self.0.get()) {
            (Poll::Pending, Some(error)) => Poll::Ready(Some(Err(error.clone()))),
            (polled, _) => polled,
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_core::routing::task::block_on;

    #[test]
    fn unresponsive_shard_is_reported_while_the_stream_is_pending() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = floe::Config::embedded(dir.path());
        config.listen = Some("127.0.0.1:0".into());
        let engine = floe::Engine::open(config).unwrap();
        let client = Client::connect(&[engine.address().unwrap()]).unwrap();
        engine.shutdown();

        let probe = Probe::start(&client, KeyRange::all(), Duration::from_millis(200)).unwrap();
        let parked_poll = std::future::pending::<Option<Result<(), ReadError>>>();
        let guard_ns = floe_os::clock::now() + 60_000_000_000;
        let item = block_on(probe.guard(parked_poll), guard_ns).expect("the probe never reported");
        assert!(item.unwrap().unwrap_err().is_retryable());
    }
}
