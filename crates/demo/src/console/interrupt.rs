//! Signal handling. The first Ctrl-C, SIGTERM or SIGHUP stops the run gracefully. A second Ctrl-C or SIGTERM exits the
//! process immediately, which closes each node's stdin and thereby stops the nodes.

use std::future::Future;

use tokio::sync::watch;

use image_cloud_base::platform::process::{Signal, SignalKind, ignores_hangup};
pub use image_cloud_base::signals::ShutdownSignal;
use image_cloud_base::signals::ShutdownSignalListener;
use image_cloud_base::task::spawn;
use image_cloud_base::terminal::detect_terminals;

/// Broadcasts the first signal received.
pub(crate) struct ShutdownSignalWatcher(watch::Receiver<Option<ShutdownSignal>>);

/// Installs the signal handlers.
///
/// # Errors
/// Fails if a handler cannot be registered.
pub(crate) fn listen() -> std::io::Result<ShutdownSignalWatcher> {
    listen_with(|_| {})
}

/// Like [`listen`], and treats the end of stdin as SIGTERM. The parent process holds stdin open, so stdin ends when
/// the parent exits.
pub(crate) fn listen_with_parent() -> std::io::Result<ShutdownSignalWatcher> {
    detect_terminals();
    listen_with(|sender| {
        std::thread::spawn(move || {
            // This blocks until stdin is closed.
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            request_termination(&sender);
        });
    })
}

/// Installs the signal handlers. `add_source` gets a sender with which it can report signals from another source.
fn listen_with(
    add_source: impl FnOnce(watch::Sender<Option<ShutdownSignal>>),
) -> std::io::Result<ShutdownSignalWatcher> {
    let mut signals = ShutdownSignalListener::listen()?;
    let (sender, receiver) = watch::channel(None);
    add_source(sender.clone());
    // Under `nohup`, the run is meant to outlive its terminal.
    if !ignores_hangup() {
        let mut hangup = Signal::listen(SignalKind::Hangup)?;
        let sender = sender.clone();
        spawn(async move {
            hangup.recv().await;
            request_termination(&sender);
        });
    }
    spawn(async move {
        let first = signals.next().await;
        // If all receivers are gone, the run is already over.
        let _ = sender.send(Some(first));
        let second = signals.next().await;
        std::process::exit(i32::from(second.exit_code()));
    });
    Ok(ShutdownSignalWatcher(receiver))
}

/// Broadcasts SIGTERM, unless a signal has already been received.
fn request_termination(sender: &watch::Sender<Option<ShutdownSignal>>) {
    sender.send_modify(|received| {
        if received.is_none() {
            *received = Some(ShutdownSignal::Terminated);
        }
    });
}

impl ShutdownSignalWatcher {
    pub(crate) fn received(&self) -> Option<ShutdownSignal> {
        *self.0.borrow()
    }

    /// Returns a watcher that also treats the completion of `source` as Ctrl-C.
    pub(crate) fn also_interrupted_by(
        &self,
        source: impl Future<Output = ()> + Send + 'static,
    ) -> ShutdownSignalWatcher {
        let signals = ShutdownSignalWatcher(self.0.clone());
        let (sender, receiver) = watch::channel(None);
        spawn(async move {
            tokio::select! {
                // The new watcher was dropped, so there is nothing to notify.
                () = sender.closed() => {}
                result = signals.run_until_interrupted(source) => {
                    let signal = match result {
                        Ok(()) => ShutdownSignal::Interrupted,
                        Err(signal) => signal,
                    };
                    sender.send_replace(Some(signal));
                }
            }
        });
        ShutdownSignalWatcher(receiver)
    }

    /// Runs `work`, canceling it on a signal. If a signal was already received, `work` is never polled.
    ///
    /// # Errors
    /// Returns the signal that interrupted the work.
    pub async fn run_until_interrupted<T>(&self, work: impl Future<Output = T>) -> Result<T, ShutdownSignal> {
        let mut signals = self.0.clone();
        let interruption = async {
            if let Ok(received) = signals.wait_for(Option::is_some).await
                && let Some(signal) = *received
            {
                return signal;
            }
            // The wait fails only if all senders are gone. No signal can arrive then, so `work` runs to its end.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            signal = interruption => Err(signal),
            output = work => Ok(output),
        }
    }
}

#[cfg(test)]
mod test_fixtures;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn signal_cancels_running_and_later_work() {
        let (sender, receiver) = watch::channel(None);
        let signals = ShutdownSignalWatcher(receiver);
        assert_eq!(signals.run_until_interrupted(async { 7 }).await, Ok(7));
        let pending_work = signals.run_until_interrupted(async {
            sender.send(Some(ShutdownSignal::Terminated)).unwrap();
            std::future::pending::<()>().await;
        });
        assert_eq!(pending_work.await, Err(ShutdownSignal::Terminated));
        let after_signal = signals.run_until_interrupted(async { unreachable!("work must not start after a signal") });
        assert_eq!(after_signal.await, Err::<(), _>(ShutdownSignal::Terminated));
    }
}
