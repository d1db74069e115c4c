//! Ctrl-C and SIGTERM during an export or a watch. It ends behind a whole line, so that another one can go on there.

use floe::cli::signals::StopSignals;
use floe_core::routing::task::block_on;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::thread;

/// The signal that has come, if any. The default one catches none.
#[derive(Default)]
pub struct Interrupt(Arc<OnceLock<&'static str>>);

impl Interrupt {
    /// Catches the signals for the calling thread, which must be the only one so far.
    ///
    /// # Errors
    /// What the system says.
    pub fn catch() -> std::io::Result<Self> {
        let (signals, interrupt) = (StopSignals::block()?, Self::default());
        let (caught, exporter) = (Arc::clone(&interrupt.0), thread::current());
        thread::Builder::new().name("floe-signals".into()).spawn(move || {
            let Ok(name) = signals.wait() else { return };
            caught.get_or_init(|| name);
            exporter.unpark();
        })?;
        Ok(interrupt)
    }

    /// Waits for a future, on the thread that has called [`Interrupt::catch`].
    ///
    /// # Errors
    /// The name of a signal that has come, before or meanwhile.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T, &'static str> {
        let mut future = pin!(future);
        let either = poll_fn(|context| match self.0.get() {
            Some(&name) => Poll::Ready(Err(name)),
            None => future.as_mut().poll(context).map(Ok),
        });
        block_on(either, u64::MAX).expect("the deadline never comes")
    }
}
