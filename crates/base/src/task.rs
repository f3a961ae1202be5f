//! Spawns tokio tasks without compiling a copy of tokio's task machinery for each call site.
//!
//! Each direct call of `tokio::spawn` instantiates about 200 functions. These wrappers erase the task's type first, at
//! the cost of an allocation.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::task::{JoinError, JoinHandle};

use crate::platform::process::threads;

/// Half the time after which tokio ends an idle blocking thread.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

type AnyValue = Box<dyn Any + Send>;

/// Like [`tokio::spawn`], for a task without a result.
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(future))
}

/// Like [`tokio::task::spawn_blocking`]: `work` starts immediately, and continues if the returned future is dropped.
pub fn spawn_blocking<T, F>(work: F) -> impl Future<Output = Result<T, JoinError>> + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let task = spawn_blocking_boxed(Box::new(|| Box::new(work())));
    async {
        let erased = task.await?;
        let result: Box<T> = erased.downcast().expect("the task returns the result of `work`");
        Ok(*result)
    }
}

/// Spawns an actix server. It starts its threads when it is first polled, so a failure to start them is returned.
pub fn spawn_server(server: impl Future<Output = io::Result<()>> + Send + 'static) -> io::Result<()> {
    let mut server = Box::pin(server);
    let first_poll = server.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    if let Poll::Ready(result) = first_poll {
        return result.map_err(threads::explain_limit);
    }
    spawn(async { _ = server.await });
    Ok(())
}

/// Keeps a thread in the current runtime's blocking pool. At the thread limit, blocking work then waits for that
/// thread. With an empty pool, tokio would panic.
pub fn reserve_blocking_thread() {
    spawn(async {
        loop {
            if let Some(task) = threads::try_start(|| spawn_blocking(|| ())) {
                let _ = task.await;
            }
            tokio::time::sleep(KEEP_ALIVE_INTERVAL).await;
        }
    });
}

fn spawn_boxed(future: Pin<Box<dyn Future<Output = ()> + Send>>) -> JoinHandle<()> {
    tokio::spawn(future)
}

fn spawn_blocking_boxed(work: Box<dyn FnOnce() -> AnyValue + Send>) -> JoinHandle<AnyValue> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_task_returns_its_result_or_panic() {
        assert_eq!(spawn_blocking(|| vec![1, 2]).await.unwrap(), [1, 2]);
        let error = spawn_blocking(|| -> u8 { std::panic::panic_any(7_i32) }).await.unwrap_err();
        assert_eq!(error.into_panic().downcast_ref(), Some(&7_i32));
    }

    #[tokio::test]
    async fn blocking_task_runs_without_being_awaited() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(spawn_blocking(|| sender.send(5)));
        assert_eq!(receiver.await, Ok(5));
    }
}
