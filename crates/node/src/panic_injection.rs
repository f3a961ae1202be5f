//! Injected panics and task exits for tests. Release builds contain none of this.

/// Panics if a failure was requested at `point`.
pub fn panic_if_requested(point: &str) {
    assert!(!take_failure_request(point), "injected panic in {point}");
}

/// Returns `true` once if the directory named by `CLOUD_PANIC_DIR` contains a file named `point`.
#[cfg(debug_assertions)]
pub fn take_failure_request(point: &str) -> bool {
    use std::path::PathBuf;
    use std::sync::LazyLock;

    static DIRECTORY: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os("CLOUD_PANIC_DIR").map(Into::into));
    DIRECTORY.as_ref().is_some_and(|directory| std::fs::remove_file(directory.join(point)).is_ok())
}

#[cfg(not(debug_assertions))]
pub const fn take_failure_request(_point: &str) -> bool {
    false
}
