//! Detects that a node can no longer do its work, so that it stops instead of looking healthy.
//!
//! Any panic on a supervised thread is fatal to the node, whichever task or library raised it. The node's main thread
//! is supervised, so new tasks need no registration. Work on a single request opts out with [`isolate`]. Other threads
//! opt in with [`Supervisor::run_thread`]. A task that must never return uses [`essential`].
//!
//! The supervisor only reports the failure: `daemon::run` returns it, and the caller decides whether the process exits.
//! If a node is embedded in another program, panics on that program's threads still reach the program's own panic hook.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{self, AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::pin::pin;
use std::sync::Once;
use std::task::Poll;

use image_cloud_base::platform::process::threads;
use image_cloud_base::task::spawn_blocking;
use tokio::sync::watch;

/// Holds the first failure of one node. Clones share the same state.
#[derive(Clone, Default)]
pub struct Supervisor {
    first_failure: watch::Sender<Option<String>>,
}

/// What a panic on this thread means.
#[derive(Clone, Default)]
enum PanicScope {
    /// The thread does not belong to a node, so the previous panic hook handles the panic.
    #[default]
    Unsupervised,
    /// The panic is logged and reported to this supervisor.
    Fatal(Supervisor),
    /// The panic is only logged.
    Isolated,
}

thread_local! {
    static SCOPE: RefCell<PanicScope> = const { RefCell::new(PanicScope::Unsupervised) };
}

impl PanicScope {
    fn current() -> PanicScope {
        SCOPE.try_with(|scope| scope.borrow().clone()).unwrap_or_default()
    }

    /// Runs `work` in this scope. Returns `None` if it panics.
    fn run<T>(self, work: impl FnOnce() -> T) -> Option<T> {
        let outer = SCOPE.replace(self);
        let result = catch_unwind(AssertUnwindSafe(work));
        SCOPE.set(outer);
        result.ok()
    }
}

impl Supervisor {
    /// Returns the supervisor of this thread. Outside a node, returns a new one, whose failure has no effect.
    pub fn current() -> Supervisor {
        match PanicScope::current() {
            PanicScope::Fatal(supervisor) => supervisor,
            PanicScope::Unsupervised | PanicScope::Isolated => Supervisor::default(),
        }
    }

    /// Supervises this thread while it runs `work`. Returns `None` if `work` itself panics.
    pub fn run_thread<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let result = PanicScope::Fatal(self.clone()).run(work);
        if result.is_none() {
            // This is a fallback. If the panic hook is installed, it has already reported a more precise reason.
            self.fail("a thread panicked".to_owned());
        }
        result
    }

    /// Reports a failure, unless an earlier one was reported.
    pub fn fail(&self, reason: String) {
        self.first_failure.send_modify(|failure| {
            if failure.is_none() {
                *failure = Some(reason);
            }
        });
    }

    pub fn failure(&self) -> Option<String> {
        self.first_failure.borrow().clone()
    }

    /// Resolves with the reason of the first failure.
    pub async fn wait_for_failure(&self) -> String {
        // The sender is part of `self`, so the channel cannot close.
        let _ = self.first_failure.subscribe().wait_for(Option::is_some).await;
        self.failure().unwrap_or_default()
    }
}

/// Makes panics reach their thread's supervisor. Later calls do nothing.
pub fn install_panic_hook() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| match PanicScope::current() {
            _ if threads::is_start_optional() => {}
            PanicScope::Unsupervised => previous_hook(info),
            PanicScope::Fatal(supervisor) => {
                let description = log_panic(info);
                supervisor.fail(description);
            }
            PanicScope::Isolated => {
                log_panic(info);
            }
        }));
    });
}

/// Logs a panic and returns its description. This replaces the default hook, which would block if stderr is a full
/// pipe.
fn log_panic(info: &PanicHookInfo<'_>) -> String {
    if let Some(message) = threads::limit_message(info) {
        log::error!("{message}");
        return message.to_owned();
    }
    let description = info.to_string().replace('\n', " ");
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => log::error!("{description}\n{backtrace}"),
        _ => log::error!("{description}"),
    }
    description
}

/// Runs a task that must last as long as the node, and reports a failure if it returns. Aborting it is not a failure.
pub async fn essential(name: &'static str, task: impl Future<Output = ()>) {
    task.await;
    Supervisor::current().fail(format!("the {name} task ended unexpectedly"));
}

/// Runs `work` on the blocking pool, under the calling thread's supervisor. Returns `None` if `work` panics.
pub async fn spawn_essential<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let supervisor = Supervisor::current();
    spawn_blocking(move || supervisor.run_thread(work)).await.ok().flatten()
}

/// Runs `work` for a single request. If it panics, logs the panic and returns `None`, and the node keeps running.
pub fn isolate<T>(work: impl FnOnce() -> T) -> Option<T> {
    PanicScope::Isolated.run(work)
}

/// Like [`isolate`], for a future. Tasks that the future spawns are not isolated.
pub async fn isolate_future<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|context| match isolate(|| future.as_mut().poll(context)) {
        Some(Poll::Ready(output)) => Poll::Ready(Some(output)),
        Some(Poll::Pending) => Poll::Pending,
        // The future panicked.
        None => Poll::Ready(None),
    })
    .await
}
