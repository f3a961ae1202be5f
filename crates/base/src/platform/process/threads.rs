//! The limit on threads and processes, which shared servers set for each user.
//!
//! | Who reaches the limit | Result |
//! |---|---|
//! | Our code, in [`spawn`] or before [`explain_limit`] | An error that names the limit. |
//! | A library, inside [`try_start`] | `None`, and the caller continues without the thread. |
//! | A library, elsewhere | It panics. The panic hooks report [`limit_message`] instead of a bug. |

use std::cell::Cell;
use std::fmt::Display;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{Builder, JoinHandle};

/// How Linux and macOS describe `EAGAIN`. Windows has no such limit.
const SYSTEM_MESSAGE: &str = "Resource temporarily unavailable";
const LIMIT_MESSAGE: &str = "the limit on threads and processes is reached; hint: stop some of your other programs, \
                             or raise `ulimit -u` (for a service or a container, TasksMax or --pids-limit)";

thread_local! {
    static IS_START_OPTIONAL: Cell<bool> = const { Cell::new(false) };
}

/// Starts a named thread.
pub fn spawn<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<JoinHandle<T>> {
    Builder::new().name(name.to_owned()).spawn(work).map_err(explain_limit)
}

/// Makes the error from starting a thread or a process name the limit, if that is its cause.
pub fn explain_limit(error: io::Error) -> io::Error {
    // actix wraps the system's error, which hides its kind.
    if error.to_string().contains(SYSTEM_MESSAGE) { io::Error::other(LIMIT_MESSAGE) } else { error }
}

/// Returns the message for the user if the limit caused `failure`, e.g. a panic. tokio and actix report it only as text.
pub fn limit_message(failure: impl Display) -> Option<&'static str> {
    let text = failure.to_string();
    let is_about_thread = text.contains("thread") || text.contains("Arbiter");
    let is_from_library = is_about_thread && text.contains(SYSTEM_MESSAGE);
    (is_from_library || text.contains(LIMIT_MESSAGE)).then_some(LIMIT_MESSAGE)
}

/// Calls a library function that panics if it cannot start a thread, and returns `None` instead.
pub fn try_start<T>(start: impl FnOnce() -> T) -> Option<T> {
    let outer = IS_START_OPTIONAL.replace(true);
    let result = catch_unwind(AssertUnwindSafe(start));
    IS_START_OPTIONAL.set(outer);
    result.ok()
}

/// Whether this thread is inside [`try_start`], where panic hooks must do nothing.
pub fn is_start_optional() -> bool {
    IS_START_OPTIONAL.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn only_a_failed_start_is_blamed_on_the_limit() {
        use rustix::io::Errno;
        for errno in [Errno::AGAIN, Errno::NOENT, Errno::MFILE] {
            let error = || io::Error::from(errno);
            let failures = [
                format!("OS can't spawn worker thread: {}", error()),
                format!("Failed to create new Arbiter: {:?}", error()),
                format!("{:?}", explain_limit(error())),
                explain_limit(io::Error::other(error())).to_string(),
            ];
            for failure in failures {
                assert_eq!(limit_message(&failure).is_some(), errno == Errno::AGAIN, "{failure}");
            }
            assert_eq!(limit_message(format!("cannot read the socket: {}", error())), None);
        }
    }

    #[test]
    fn start_is_optional_only_during_the_attempt() {
        assert_eq!(try_start(is_start_optional), Some(true));
        assert_eq!(try_start(|| -> u8 { panic!("failed to spawn thread") }), None);
        assert!(!is_start_optional());
    }
}
