//! The public address of share links, which `cloud-node up --link-address` saves in the data directory.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs};

use image_cloud_base::config::{ClusterConfig, ConfigError};
use image_cloud_base::fs::{Staging, create_directory, replace_file};
use image_cloud_client::selection::LocalClusterError;

const ADDRESS_FILE: &str = "link-address";

/// The maximum length of a DNS name.
const MAX_HOST_LEN: usize = 253;
/// The maximum length of each dot-separated part of a DNS name.
const MAX_LABEL_LEN: usize = 63;

/// An HTTPS URL that contains only characters that are safe in a proxy's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkAddress {
    /// A lowercase DNS name or an IPv4 address.
    host: String,
    port: u16,
    /// Empty, or starts with a slash. Never ends with one.
    path: String,
}

impl FromStr for LinkAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |reason: &str| format!("{reason}; hint: use a URL such as https://photos.example.org");
        let Some(rest) = text.strip_prefix("https://") else {
            return Err(invalid("the address must start with https://, which browsers need to decrypt"));
        };
        let rest = rest.trim_end_matches('/');
        let path_start = rest.find('/').unwrap_or(rest.len());
        let (authority, path) = rest.split_at(path_start);
        let (host, port) = authority.split_once(':').unwrap_or((authority, "443"));

        if host.len() > MAX_HOST_LEN || !host.split('.').all(is_dns_label) {
            return Err(invalid("the host is not a DNS name of ASCII letters, digits and hyphens"));
        }
        // Caddy reserves port 80 for plain HTTP.
        let port = match port.parse::<u16>() {
            Ok(port) if port != 0 && port != 80 => port,
            _ => return Err(invalid("the port must be a number from 1 to 65535 other than 80")),
        };
        if !path.split('/').skip(1).all(is_path_segment) {
            return Err(invalid("each part of the path must be a name of ASCII letters, digits and -._~"));
        }
        Ok(LinkAddress { host: host.to_ascii_lowercase(), port, path: path.to_owned() })
    }
}

impl fmt::Display for LinkAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.origin(), self.path)
    }
}

impl LinkAddress {
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn path(&self) -> &str {
        &self.path
    }

    /// Returns the URL without its path.
    pub(super) fn origin(&self) -> String {
        match self.port {
            443 => format!("https://{}", self.host),
            port => format!("https://{}:{port}", self.host),
        }
    }

    /// Saves the address, and returns whether that changes the address that the nodes use.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the configuration sets a different address.
    pub fn save(&self, config: &ClusterConfig) -> Result<bool, LocalClusterError> {
        if let Some(configured) = &config.links.address
            && configured.parse::<LinkAddress>().as_ref() != Ok(self)
        {
            let setting_source = config.origins.get("links.address");
            return Err(LocalClusterError::Config(ConfigError::Contradiction(format!(
                "--link-address differs from links.address ({configured}) in {setting_source}; hint: remove that \
                 setting"
            ))));
        }
        let is_already_saved = Self::read_saved(config).is_ok_and(|saved| saved.as_ref() == Some(self));
        if is_already_saved {
            return Ok(false);
        }
        write_file(&address_path(config), &format!("{self}\n"))?;
        // If the configuration has an address, it equals this one, so the nodes already use it.
        let changes_address = config.links.address.is_none();
        Ok(changes_address)
    }

    /// Returns the address to run a proxy for, or `None` if `--link-address` has not saved one. If an address is
    /// both saved and configured, the configured `links.address` is used.
    ///
    /// # Errors
    /// Fails if the saved address is unreadable or invalid.
    pub fn for_proxy(config: &ClusterConfig) -> Result<Option<LinkAddress>, ConfigError> {
        let Some(saved) = Self::read_saved(config)? else { return Ok(None) };
        match &config.links.address {
            Some(configured) => Ok(configured.parse().ok()),
            None => Ok(Some(saved)),
        }
    }

    /// Uses the saved address as `links.address`, unless that is set.
    ///
    /// # Errors
    /// Fails if the saved address is unreadable or invalid.
    pub fn apply_saved(config: &mut ClusterConfig) -> Result<(), ConfigError> {
        if config.links.address.is_none()
            && let Some(saved) = Self::read_saved(config)?
        {
            let path = address_path(config);
            config.links.address = Some(saved.to_string());
            config.origins.record("links.address", path.display());
        }
        Ok(())
    }

    fn read_saved(config: &ClusterConfig) -> Result<Option<LinkAddress>, ConfigError> {
        let path = address_path(config);
        // An inaccessible data directory also counts as having no address. The node reports that problem more clearly
        // when it opens the directory.
        if !path.exists() {
            return Ok(None);
        }
        let parsed = match fs::read_to_string(&path) {
            Ok(text) => text.trim().parse(),
            Err(error) => Err(format!("{error}; hint: fix the file, or delete it and pass --link-address again")),
        };
        let address = parsed.map_err(|reason| ConfigError::Invalid { path, reason })?;
        Ok(Some(address))
    }
}

fn is_dns_label(label: &str) -> bool {
    is_name(label, "-") && label.len() <= MAX_LABEL_LEN && !label.starts_with('-') && !label.ends_with('-')
}

fn is_path_segment(segment: &str) -> bool {
    is_name(segment, "-._~") && !matches!(segment, "." | "..")
}

/// Whether `text` consists of one or more ASCII letters, digits and characters from `punctuation`.
fn is_name(text: &str, punctuation: &str) -> bool {
    !text.is_empty()
        && text.chars().all(|character| character.is_ascii_alphanumeric() || punctuation.contains(character))
}

fn address_path(config: &ClusterConfig) -> PathBuf {
    config.data.join(ADDRESS_FILE)
}

/// Creates or replaces a file atomically and durably.
pub(super) fn write_file(path: &Path, text: &str) -> Result<(), LocalClusterError> {
    let file_error = |source| LocalClusterError::File { path: path.to_owned(), source };
    if let Some(directory) = path.parent() {
        create_directory(directory).map_err(file_error)?;
    }
    // The temporary file must not be named `NAME.new`: this function also writes the proxy's `Caddyfile`, and
    // `Caddyfile.new` may hold an update for the user to merge. `Staging::Shared` uses another temporary name.
    replace_file(path, Staging::Shared, text.as_bytes()).map_err(file_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalized_or_rejected() {
        let parse = |text: &str| text.parse::<LinkAddress>().map(|address| address.to_string());
        assert_eq!(parse("https://Photos.Example.org:443/").unwrap(), "https://photos.example.org");
        assert_eq!(parse("https://203.0.113.9:8443/my/Photos/").unwrap(), "https://203.0.113.9:8443/my/Photos");
        for text in ["", "a.org", "http://a.org"] {
            assert!(parse(text).unwrap_err().contains("start with https://"), "{text}");
        }
        let hosts = ["", "/p", "a..org", "-a.org", "*.a.org", "me@a.org", "a.org {", "ä.org", "a.org?x", "a.org#x"];
        let ports = ["a.org:", "a.org:0", "a.org:80", "a.org:65536"];
        let paths = ["a.org//p", "a.org/..", "a.org/a b", "a.org/p\n}", "a.org/{$HOME}", "a.org/*", "a.org/%2f"];
        for rest in hosts.into_iter().chain(ports).chain(paths) {
            assert!(parse(&format!("https://{rest}")).unwrap_err().contains("; hint: "), "{rest}");
        }
    }

    #[test]
    fn saved_address_applies_unless_the_configuration_sets_one() {
        let root = tempfile::tempdir().unwrap();
        let config = ClusterConfig { data: root.path().join("data"), ..ClusterConfig::default() };
        let effective = |mut config| LinkAddress::apply_saved(&mut config).map(|()| config.links.address);
        assert_eq!(effective(config.clone()).unwrap(), None);
        let address: LinkAddress = "https://a.org/photos".parse().unwrap();
        assert_eq!([address.save(&config).unwrap(), address.save(&config).unwrap()], [true, false]);
        assert_eq!(effective(config.clone()).unwrap().unwrap(), "https://a.org/photos");

        let mut configured = config.clone();
        configured.links.address = Some("https://b.org".to_owned());
        assert!(address.save(&configured).unwrap_err().is_usage_error());
        assert_eq!(LinkAddress::for_proxy(&configured).unwrap().unwrap().host(), "b.org");
        assert_eq!(effective(configured).unwrap().unwrap(), "https://b.org");

        fs::write(address_path(&config), "nonsense").unwrap();
        assert!(effective(config.clone()).unwrap_err().to_string().contains(ADDRESS_FILE));
        assert!(address.save(&config).unwrap(), "the flag repairs the file");
    }
}
