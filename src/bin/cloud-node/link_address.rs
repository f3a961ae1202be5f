//! The `--link-address` flag of `cloud-node up`, which sets up public share links.
//!
//! The links reach the nodes through the reverse proxy Caddy, whose configuration file is called a Caddyfile.

use std::fs;

use image_cloud_admin::node_runner::{CaddyfileUpdate, LinkAddress, caddyfile_path, update_caddyfile};
use image_cloud_base::cli::{ShellSyntax, print_warning, split_hints};
use image_cloud_base::config::ClusterConfig;
use image_cloud_base::diagnostic;
use image_cloud_base::platform::console::HAS_POSIX_SHELL;
use image_cloud_base::terminal::one_line;
use image_cloud_client::selection::LocalClusterError;

/// The configuration of the Caddy service that Linux packages install.
const SERVICE_CADDYFILE: &str = "/etc/caddy/Caddyfile";

#[derive(Clone, Debug, clap::Args)]
pub struct LinkAddressArgument {
    /// Public HTTPS address of share links; remembers it and writes a Caddyfile for the reverse proxy
    #[arg(long, value_name = "URL", value_parser = |text: &str| text.parse::<LinkAddress>().map_err(split_hints))]
    link_address: Option<LinkAddress>,
}

impl LinkAddressArgument {
    /// Saves the address and updates the Caddyfile. Returns whether the address has changed.
    pub fn apply(&self, config: &ClusterConfig) -> Result<bool, LocalClusterError> {
        let has_changed = match &self.link_address {
            Some(address) => address.save(config)?,
            None => false,
        };
        // Without an address, there is no proxy to configure.
        let Some(address) = LinkAddress::for_proxy(config)? else { return Ok(false) };
        let path = caddyfile_path(config);
        match update_caddyfile(config, &address)? {
            CaddyfileUpdate::Written => diagnostic!("wrote {}", one_line(path.display())),
            CaddyfileUpdate::WrittenBeside(new_path) => {
                let path = path.display();
                let new_path = new_path.display();
                let warning = format!("{path} was edited, so it was not updated; hint: merge {new_path} into it");
                print_warning(warning);
            }
            _ => {}
        }
        Ok(has_changed)
    }
}

/// Returns the address of share links, followed by the steps to publish them. The steps are omitted if the Caddy
/// service already has the current Caddyfile.
pub fn startup_notice(config: &ClusterConfig) -> Option<String> {
    let Ok(Some(address)) = LinkAddress::for_proxy(config) else { return None };
    let path = caddyfile_path(config);
    let path_text = one_line(path.display());
    let quoted_path = ShellSyntax::NATIVE.quote(&path_text);
    let command = match fs::read(SERVICE_CADDYFILE) {
        Ok(installed) if fs::read(&path).is_ok_and(|current| current == installed) => {
            return Some(format!("share links: {address}/"));
        }
        Ok(_) => format!("sudo cp -b {quoted_path} {SERVICE_CADDYFILE} && sudo systemctl reload caddy"),
        // No Caddy service was found, so the user runs Caddy directly.
        Err(_) if HAS_POSIX_SHELL => format!("sudo caddy run --config {quoted_path}"),
        Err(_) => format!("caddy run --config {quoted_path}"),
    };
    Some(format!(
        "share links: {address}/\nto publish them (see docs/links.md):\n  1. point {} to your router's public IP \
         address\n  2. forward TCP ports 80 and {} to this machine\n  3. run Caddy: {command}",
        address.host(),
        address.port()
    ))
}
