//! Replaces the default settings that depend on the computer which runs the tests.

/// The image workers of each test node.
pub const WORKERS: u32 = 2;

/// Restores the nodes' own default, for tests of that default and for benchmarks.
pub const ONE_WORKER_PER_CORE: &str = "[jobs]\nworkers = 0\n";

/// Fixes the number of workers, and lets nodes store images however full the disk is, unless `config` sets these keys.
pub fn with_test_defaults(config: &str) -> String {
    let config = with_default(config, "jobs", "workers", WORKERS);
    with_default(&config, "limits", "kept_free_mib", 0)
}

fn with_default(config: &str, section: &str, key: &str, value: u32) -> String {
    let header = format!("[{section}]\n");
    let header_and_setting = format!("{header}{key} = {value}\n");
    if config.lines().any(|line| line.starts_with(key)) {
        config.to_owned()
    } else if config.contains(&header) {
        config.replace(&header, &header_and_setting)
    } else {
        format!("{header_and_setting}{config}")
    }
}
