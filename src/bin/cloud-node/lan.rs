//! The `--home` flag, which exposes one or all local nodes on the LAN.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use image_cloud_client::runner::{Chosen, listens};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct HomeArgument {
    /// Also serve the home network, with TLS, for invited users; specify an address if this machine has several
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    pub home: Option<Vec<IpAddr>>,
}

impl HomeArgument {
    /// Reconstructs the flag for a child process.
    pub fn flag(&self) -> Option<String> {
        let addresses: Vec<String> = self.home.as_ref()?.iter().map(ToString::to_string).collect();
        Some(if addresses.is_empty() { "--home".to_owned() } else { format!("--home={}", addresses.join(",")) })
    }
}

/// Marker file recording that the nodes were last started with `--home`.
const SERVED: &str = "home";

/// Returns a notice with the nodes' LAN addresses and the next steps. `addresses` come from `--home`. If the flag is
/// absent but was used last time, returns a one-time warning that LAN users can no longer reach the nodes.
pub fn advice(chosen: &Chosen, addresses: Option<&[IpAddr]>) -> Option<String> {
    let served = chosen.directory().join(SERVED);
    let Some(addresses) = addresses else {
        // Removal succeeds only if the marker existed.
        return fs::remove_file(served).is_ok().then(|| {
            "only this machine is served now; for the home network too, stop the nodes and add --home".to_owned()
        });
    };
    // Best effort: the marker is used only for the warning.
    let _ = fs::write(served, "");
    let ports: Vec<String> = chosen.config.nodes.iter().map(|node| node.http.port().to_string()).collect();
    Some(format!(
        "the home network is served at {} (ports {})\nto let people in: `client invite NAME` for somebody on another computer, `client \
         register NAME` on this one",
        in_words(addresses),
        ports.join(", ")
    ))
}

pub fn in_words(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

/// Returns whether a running node already listens on these addresses.
pub fn is_served(chosen: &Chosen, addresses: &[IpAddr]) -> bool {
    let is_there = |port: u16| addresses.iter().all(|address| listens(&SocketAddr::new(*address, port).into()));
    chosen.config.nodes.iter().any(|node| is_there(node.http.port()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        home: HomeArgument,
        node: Option<u16>,
    }

    #[test]
    fn the_address_is_optional_and_is_passed_on() {
        let parse = |line: &str| Line::try_parse_from(format!("up {line}").split_whitespace());
        for (line, addresses, flag) in [
            ("", None, None),
            ("--home", Some(0), Some("--home")),
            ("--home 2", Some(0), Some("--home")),
            ("--home=192.168.1.10", Some(1), Some("--home=192.168.1.10")),
            ("--home=192.168.1.10,10.0.0.7", Some(2), Some("--home=192.168.1.10,10.0.0.7")),
        ] {
            let Line { home, node } = parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert_eq!((home.home.as_ref().map(Vec::len), home.flag().as_deref()), (addresses, flag), "{line}");
            assert_eq!(node.is_some(), line.ends_with(" 2"), "{line}");
        }
        assert!(parse("--home=cellar").is_err());
    }
}
