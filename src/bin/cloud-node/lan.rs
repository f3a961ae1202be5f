//! The `--home` flag, which exposes one or all local nodes on the LAN.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use image_cloud_admin::node_runner::is_listening;
use image_cloud_base::cli::format_warning;
use image_cloud_client::selection::SelectedCluster;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct ServeLanArgument {
    /// Also serve the home network, with TLS, for invited users; specify an address if this machine has several
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    pub home: Option<Vec<IpAddr>>,
}

impl ServeLanArgument {
    /// Reconstructs the flag for a child process.
    pub fn to_flag(&self) -> Option<String> {
        let addresses: Vec<String> = self.home.as_ref()?.iter().map(ToString::to_string).collect();
        Some(if addresses.is_empty() { "--home".to_owned() } else { format!("--home={}", addresses.join(",")) })
    }
}

/// Marker file recording that the nodes were last started with `--home`.
const LAN_MARKER_FILE: &str = "home";

/// Records in the marker file whether `--home` was passed, and returns the text to print.
///
/// With `--home`, `addresses` is set, and the text lists them and the next steps. Without it, there is text only if the
/// previous start used `--home`: a warning that LAN users can no longer reach the nodes.
pub fn update_marker_and_describe(selected: &SelectedCluster, addresses: Option<&[IpAddr]>) -> Option<String> {
    let marker = selected.directory().join(LAN_MARKER_FILE);
    let Some(addresses) = addresses else {
        let had_marker = fs::remove_file(marker).is_ok();
        if !had_marker {
            return None;
        }
        return Some(format_warning(
            "now listening on localhost only; hint: to serve the home network too, stop the nodes and start them \
             with --home",
        ));
    };
    // Best effort: the marker is used only for the warning.
    let _ = fs::write(marker, "");
    let ports: Vec<String> = selected.config.nodes.iter().map(|node| node.http.port().to_string()).collect();
    Some(format!(
        "serving the home network at {} (ports {})\nto add users, run `client invite NAME` for a user on another \
         computer, or `client register NAME` on this one",
        format_addresses(addresses),
        ports.join(", ")
    ))
}

pub fn format_addresses(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

/// Returns whether a running node already listens on these addresses.
pub fn is_served(selected: &SelectedCluster, addresses: &[IpAddr]) -> bool {
    selected.config.nodes.iter().any(|node| is_listening_on_all(addresses, node.http.port()))
}

fn is_listening_on_all(addresses: &[IpAddr], port: u16) -> bool {
    addresses.iter().all(|address| is_listening(&SocketAddr::new(*address, port).into()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct LanTestCli {
        #[command(flatten)]
        home: ServeLanArgument,
        node: Option<u16>,
    }

    #[test]
    fn address_is_optional_and_forwarded() {
        let parse = |line: &str| LanTestCli::try_parse_from(format!("up {line}").split_whitespace());
        for (line, addresses, flag) in [
            ("", None, None),
            ("--home", Some(0), Some("--home")),
            ("--home 2", Some(0), Some("--home")),
            ("--home=192.168.1.10", Some(1), Some("--home=192.168.1.10")),
            ("--home=192.168.1.10,10.0.0.7", Some(2), Some("--home=192.168.1.10,10.0.0.7")),
        ] {
            let LanTestCli { home, node } = parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert_eq!((home.home.as_ref().map(Vec::len), home.to_flag().as_deref()), (addresses, flag), "{line}");
            assert_eq!(node.is_some(), line.ends_with(" 2"), "{line}");
        }
        assert!(parse("--home=cellar").is_err());
    }

    #[test]
    fn home_lists_the_client_ports_and_its_omission_warns_once() {
        let root = tempfile::tempdir().unwrap();
        let mut selected = SelectedCluster { config: Default::default(), file: None };
        selected.config.data = root.path().to_owned();
        fs::create_dir(selected.directory()).unwrap();
        let addresses = [IpAddr::from([127, 0, 0, 2]), IpAddr::from([127, 0, 0, 3])];
        let notice = update_marker_and_describe(&selected, Some(&addresses)).unwrap();
        assert!(notice.contains("at 127.0.0.2 and 127.0.0.3 (ports 8001, 8002, 8003)"), "{notice}");
        assert!(update_marker_and_describe(&selected, None).unwrap().contains("localhost"));
        assert_eq!(update_marker_and_describe(&selected, None), None);
    }
}
