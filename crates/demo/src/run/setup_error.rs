//! Why a run cannot start.

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::exit_code;
use thiserror::Error;

/// An error that prevents a run from starting. Each variant has its own exit code.
#[derive(Debug, Error)]
pub(crate) enum SetupError {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// No cluster is available.
    #[error("{0}")]
    Unavailable(String),
}

impl SetupError {
    /// Reports a problem of the attached cluster at `urls`. The hint repeats the URLs, because `client` may use a
    /// different cluster by default.
    pub(crate) fn unavailable_at(problem: &str, urls: &[String]) -> SetupError {
        let uses_tls = urls.iter().any(|url| url.starts_with("https:"));
        let ca_hint = if uses_tls { ", and the same --ca if you gave one" } else { "" };
        let url_list = urls.join(",");
        let nodes = ShellSyntax::NATIVE.quote(&url_list);
        SetupError::Unavailable(format!(
            "{problem}; hint: check the nodes with `client status --nodes {nodes}`{ca_hint}"
        ))
    }

    /// Returns the exit code documented in `demo --help`.
    pub const fn exit_code(&self) -> u8 {
        match self {
            SetupError::Usage(_) => exit_code::USAGE,
            SetupError::Unavailable(_) => exit_code::UNAVAILABLE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_lists_all_nodes_and_mentions_the_ca_only_with_tls() {
        for (list, uses_tls) in [("http://a:1,http://b:2", false), ("http://a:1,https://b:2", true)] {
            let urls: Vec<String> = list.split(',').map(str::to_owned).collect();
            let error = SetupError::unavailable_at("no response", &urls);
            assert_eq!(error.exit_code(), 4);
            let text = error.to_string();
            assert!(text.starts_with("no response; hint: ") && text.contains(list), "{text}");
            assert_eq!(text.contains("--ca"), uses_tls, "{text}");
        }
    }
}
