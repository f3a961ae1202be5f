//! Injected panics for tests. Release builds contain none of this.

/// Panics once if the directory named by `CLOUD_PANIC_DIR` contains a file named `point`.
#[cfg(debug_assertions)]
pub fn panic_if_requested(point: &str) {
    use std::path::PathBuf;
    use std::sync::LazyLock;

    static DIRECTORY: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os("CLOUD_PANIC_DIR").map(Into::into));
    if DIRECTORY.as_ref().is_some_and(|directory| std::fs::remove_file(directory.join(point)).is_ok()) {
        panic!("injected panic in {point}");
    }
}

#[cfg(not(debug_assertions))]
pub const fn panic_if_requested(_point: &str) {}
