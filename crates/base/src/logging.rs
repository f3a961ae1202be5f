//! Log filters that all binaries share. A bare level in `RUST_LOG`, such as `debug`, applies to Image Cloud only.
//! Libraries log at most warnings unless `RUST_LOG` names them, as in `debug,reqwest=trace`.
//!
//! Filters have the syntax of `env_logger`: comma-separated directives (`LEVEL`, `TARGET` or `TARGET=LEVEL`), optionally
//! followed by a `/PATTERN` that messages must match.

mod queue;

use log::LevelFilter;

pub use queue::LogQueue;

/// Log target prefixes of the workspace's libraries and binaries.
const OWN_TARGETS: [&str; 4] = ["image_cloud", "client", "cloud_node", "demo"];
/// Libraries whose warnings are noise too. Malformed requests from arbitrary clients must not flood the log, and the
/// node's `raft` module logs `openraft` faults itself.
const SILENCED_TARGETS: [&str; 3] = ["openraft", "actix_http", "tracing::span"];

/// Returns the `env_logger` filters for `RUST_LOG`, or for `default` if the variable is unset, empty or invalid.
pub fn filters_from_env(default: &str) -> String {
    match read_rust_log() {
        Ok(Some(filters)) => quiet_libraries(&filters),
        Ok(None) | Err(_) => quiet_libraries(default),
    }
}

/// Returns the value of `RUST_LOG`, or `None` if it is unset or empty.
///
/// # Errors
/// Fails if the value is invalid. `env_logger` must not see it, because its warning panics if stderr cannot be written.
pub fn read_rust_log() -> Result<Option<String>, env_filter::ParseError> {
    let filters = std::env::var("RUST_LOG").unwrap_or_default();
    if filters.is_empty() {
        return Ok(None);
    }
    env_filter::Builder::new().try_parse(&filters)?;
    Ok(Some(filters))
}

/// Rewrites `env_logger` filters so that a bare level does not make libraries verbose.
pub fn quiet_libraries(filters: &str) -> String {
    let (directives, pattern) = split_off_pattern(filters);
    let mut bare_level = None;
    let mut target_directives = Vec::new();
    for directive in directives.split(',').map(str::trim) {
        if let Ok(level) = directive.parse::<LevelFilter>() {
            bare_level = Some(level);
        } else if !directive.is_empty() {
            target_directives.push(directive);
        }
    }
    let Some(own_level) = bare_level else { return filters.to_owned() };

    let library_level = own_level.min(LevelFilter::Warn);
    let mut rewritten = vec![library_level.to_string()];
    let own = OWN_TARGETS.map(|target| (target, own_level));
    let silenced = SILENCED_TARGETS.map(|target| (target, LevelFilter::Off));
    for (target, level) in own.into_iter().chain(silenced) {
        let is_overridden = target_directives.iter().any(|directive| applies_to(directive, target));
        if !is_overridden {
            rewritten.push(format!("{target}={level}"));
        }
    }
    rewritten.extend(target_directives.into_iter().map(str::to_owned));
    rewritten.join(",") + pattern
}

/// Returns the directives, and the pattern with its leading slash. The pattern is empty if there is none.
fn split_off_pattern(filters: &str) -> (&str, &str) {
    let pattern_start = filters.find('/').unwrap_or(filters.len());
    filters.split_at(pattern_start)
}

/// Whether the directive names `target` or a prefix of it.
fn applies_to(directive: &str, target: &str) -> bool {
    let prefix = directive.split('=').next().unwrap_or(directive);
    target.starts_with(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_level_applies_only_to_own_crates() {
        assert!(quiet_libraries("debug").starts_with("WARN,image_cloud=DEBUG,client=DEBUG,"));
        assert!(quiet_libraries("error").starts_with("ERROR,image_cloud=ERROR,"));
        assert!(quiet_libraries("trace").contains(",openraft=OFF,"));
    }

    #[test]
    fn named_libraries_keep_their_level() {
        let filters = quiet_libraries("openraft=info, debug,actix/vote");
        assert!(filters.starts_with("WARN,") && filters.ends_with(",openraft=info,actix/vote"), "{filters}");
        assert!(!filters.contains("openraft=OFF") && !filters.contains("actix_http=OFF"), "{filters}");
        assert_eq!(quiet_libraries("reqwest=trace"), "reqwest=trace");
    }
}
