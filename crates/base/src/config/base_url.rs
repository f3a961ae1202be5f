//! Parses a URL that other paths are appended to, such as `links.address` or the endpoint of an S3 store.

use std::cell::Cell;

use url::{Host, Url};

/// Parses `http://HOST[:PORT][/PATH]`, or the same with `https`.
///
/// # Errors
/// Returns the reason, which omits `text` because that may contain a password.
pub fn parse_base_url(text: &str) -> Result<Url, String> {
    // Like a browser, the parser repairs mistakes such as a missing slash. It reports each repair.
    let violation = Cell::new(None);
    let record_violation = |found| violation.set(Some(found));
    let parser = Url::options().syntax_violation_callback(Some(&record_violation));
    let url = parser.parse(text).map_err(|error| error.to_string())?;

    if !["http", "https"].contains(&url.scheme()) {
        return Err("the scheme must be http or https".to_owned());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("a user name or a password is not allowed".to_owned());
    }
    if let Some(violation) = violation.get() {
        return Err(violation.to_string());
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("a query or a fragment is not allowed".to_owned());
    }
    // The URL standard allows hosts that nobody can connect to, such as an unexpanded `${HOST}`.
    if let Some(Host::Domain(name)) = url.host()
        && !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    {
        return Err("the host is not a DNS name or an IP address".to_owned());
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each part is listed with whether it is valid.
    #[test]
    fn url_is_valid_only_if_each_part_is() {
        let schemes = [("https://", true), ("http://", true), ("", false), ("https:/", false), ("ftp://", false)];
        let hosts = [
            ("s3.example.org", true),
            ("my_store", true),
            ("bücher.example", true),
            ("127.0.0.1", true),
            ("[::1]", true),
            ("", false),
            ("[", false),
            ("127.0.0.256", false),
            ("<host>", false),
            ("${HOST}", false),
            ("a b", false),
            ("key:hunter2@host", false),
        ];
        let ports = [("", true), (":80", true), (":443", true), (":99999", false), (":port", false)];
        let paths = [("", true), ("/", true), ("/a/b", true), ("/?a", false), ("#a", false), ("/a b", false)];
        for (scheme, is_valid_scheme) in schemes {
            for (host, is_valid_host) in hosts {
                for (port, is_valid_port) in ports {
                    for (path, is_valid_path) in paths {
                        let text = format!("{scheme}{host}{port}{path}");
                        // In `https:/` + `/a/b`, the first part of the path becomes a valid host.
                        if text.starts_with("https://a/b") {
                            continue;
                        }
                        let is_valid = is_valid_scheme && is_valid_host && is_valid_port && is_valid_path;
                        let result = parse_base_url(&text);
                        assert_eq!(result.is_ok(), is_valid, "{text}: {result:?}");
                        assert!(!result.is_err_and(|reason| reason.contains("hunter2")), "{text}");
                    }
                }
            }
        }
    }
}
