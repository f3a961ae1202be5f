//! Log filters that all binaries share. A bare level in `RUST_LOG`, such as `debug`, applies to Image Cloud only.
//! Libraries log at most warnings unless `RUST_LOG` names them, as in `debug,reqwest=trace`.

mod queue;

use log::LevelFilter;

pub use queue::LogQueue;

/// Log target prefixes of the workspace's libraries and binaries.
const OWN_TARGETS: [&str; 4] = ["image_cloud", "client", "cloud_node", "demo"];
/// Libraries whose warnings are noise too. Malformed requests from arbitrary clients must not flood the log, and the
/// node's `raft` module logs `openraft` faults itself.
const SILENCED_TARGETS: [&str; 3] = ["openraft", "actix_http", "tracing::span"];

/// Returns the `env_logger` filters for `RUST_LOG`, or for `default` if the variable is unset or empty.
pub fn filters_from_env(default: &str) -> String {
    let variable = std::env::var("RUST_LOG").unwrap_or_default();
    let (filters, _) = split_off_invalid(&variable);
    quiet_libraries(if filters.is_empty() { default } else { &filters })
}

/// Returns the parts of `RUST_LOG` that [`filters_from_env`] omits.
pub(crate) fn invalid_filters_in_env() -> Vec<String> {
    let variable = std::env::var("RUST_LOG").unwrap_or_default();
    let (_, invalid) = split_off_invalid(&variable);
    invalid.into_iter().map(str::to_owned).collect()
}

/// Returns the valid filters and the invalid parts. `env_logger` must not see the latter, because its warning about
/// them panics if stderr cannot be written.
fn split_off_invalid(filters: &str) -> (String, Vec<&str>) {
    if filters.matches('/').count() > 1 {
        return (String::new(), vec![filters]);
    }
    let (directives, pattern) = filters.split_at(filters.find('/').unwrap_or(filters.len()));
    let (valid, invalid): (Vec<&str>, Vec<&str>) = directives.split(',').partition(|directive| {
        let level = directive.split_once('=').map_or("", |(_, level)| level.trim());
        level.is_empty() || level.parse::<LevelFilter>().is_ok()
    });
    (valid.join(",") + pattern, invalid)
}

/// Rewrites `env_logger` filters so that a bare level does not make libraries verbose.
pub fn quiet_libraries(filters: &str) -> String {
    let (directives, pattern) = filters.split_at(filters.find('/').unwrap_or(filters.len()));
    let directives = directives.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let bare_level = |directive: &str| directive.parse::<LevelFilter>().ok();
    let Some(level) = directives.clone().filter_map(bare_level).next_back() else { return filters.to_owned() };
    let named: Vec<&str> = directives.filter(|directive| bare_level(directive).is_none()).collect();
    let is_named = |target: &str| named.iter().any(|name| target.starts_with(name.split('=').next().unwrap_or(name)));
    let own = OWN_TARGETS.map(|target| (target, level));
    let silenced = SILENCED_TARGETS.map(|target| (target, LevelFilter::Off));
    let defaults = own.into_iter().chain(silenced).filter(|(target, _)| !is_named(target));

    let mut rewritten = vec![level.min(LevelFilter::Warn).to_string()];
    rewritten.extend(defaults.map(|(target, level)| format!("{target}={level}")));
    rewritten.extend(named.iter().map(|&directive| directive.to_owned()));
    rewritten.join(",") + pattern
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
    fn invalid_filters_are_split_off() {
        assert_eq!(
            split_off_invalid("info,a=loud,b=,c=warn=1/x=y"),
            ("info,b=/x=y".to_owned(), vec!["a=loud", "c=warn=1"])
        );
        assert_eq!(split_off_invalid("info/a/b"), (String::new(), vec!["info/a/b"]));
        assert_eq!(split_off_invalid(""), (String::new(), vec![]));
    }

    #[test]
    fn named_libraries_keep_their_level() {
        let filters = quiet_libraries("openraft=info, debug,actix/vote");
        assert!(filters.starts_with("WARN,") && filters.ends_with(",openraft=info,actix/vote"), "{filters}");
        assert!(!filters.contains("openraft=OFF") && !filters.contains("actix_http=OFF"), "{filters}");
        assert_eq!(quiet_libraries("reqwest=trace"), "reqwest=trace");
    }
}
