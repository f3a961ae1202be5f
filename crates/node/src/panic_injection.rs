//! Injected panics and task exits for tests. Release builds contain none of this.

/// Panics if a failure was requested at `point`.
pub fn panic_if_requested(point: &str) {
    if take_failure_request(point) {
        panic!("injected panic in {point}");
    }
}

/// Returns whether a test has requested a failure at `point`, by creating a file of that name in the directory
/// `CLOUD_PANIC_DIR`. Removes the file, so that each request causes one failure.
#[cfg(debug_assertions)]
pub fn take_failure_request(point: &str) -> bool {
    use std::path::PathBuf;
    use std::sync::LazyLock;

    static DIRECTORY: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os("CLOUD_PANIC_DIR").map(Into::into));
    let Some(directory) = DIRECTORY.as_ref() else { return false };
    std::fs::remove_file(directory.join(point)).is_ok()
}

#[cfg(not(debug_assertions))]
pub const fn take_failure_request(_point: &str) -> bool {
    false
}
