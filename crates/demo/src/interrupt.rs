//! Ctrl-C and SIGTERM. The first signal ends the run in order. The second one ends the process at once; the standard input of each node
//! then closes, so the nodes end themselves.

use std::future::Future;

use tokio::sync::watch;

pub use image_cloud_base::signals::Interrupt;
use image_cloud_base::signals::StopSignals;

/// Tells the rest of the program which signal came first.
pub struct Signals(watch::Receiver<Option<Interrupt>>);

/// Begins to listen for signals.
///
/// # Errors
/// The system does not let the process listen to signals.
pub fn listen() -> std::io::Result<Signals> {
    let mut signals = StopSignals::listen()?;
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        // Without a receiver the run is over, and nobody needs the signal.
        let _ = sender.send(Some(signals.next().await));
        std::process::exit(i32::from(signals.next().await.exit_code()));
    });
    Ok(Signals(receiver))
}

impl Signals {
    /// Runs `work`. If a signal comes first, drops `work` unfinished. If one came earlier, does not begin `work` at all.
    ///
    /// # Errors
    /// A signal came. The error says which.
    pub async fn run_until_interrupted<T>(&self, work: impl Future<Output = T>) -> Result<T, Interrupt> {
        let mut signals = self.0.clone();
        let signal = async {
            match signals.wait_for(Option::is_some).await {
                Ok(signal) => signal.expect("the wait ends when there is one"),
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            signal = signal => Err(signal),
            done = work => Ok(done),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_ends_with_the_first_signal_and_none_is_begun_after_it() {
        let (sender, receiver) = watch::channel(None);
        let signals = Signals(receiver);
        assert_eq!(signals.run_until_interrupted(async { 7 }).await, Ok(7));
        let endless = signals.run_until_interrupted(async {
            sender.send(Some(Interrupt::Terminated)).unwrap();
            std::future::pending::<()>().await;
        });
        assert_eq!(endless.await, Err(Interrupt::Terminated));
        let late = signals.run_until_interrupted(async { unreachable!("it was interrupted before") });
        assert_eq!(late.await, Err::<(), _>(Interrupt::Terminated));
    }
}
