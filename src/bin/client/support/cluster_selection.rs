//! The global options that select a cluster, and the client that is built from them.
//!
//! [`image_cloud_client::selection`] decides which cluster the options refer to.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use image_cloud_base::config::secrets::CLUSTER_KEY_FILE;
use image_cloud_base::diagnostic;
use image_cloud_base::terminal::one_line;
use image_cloud_client::api::follow_members;
use image_cloud_client::selection::{ClusterOptions, Selection, SelectionError};
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::units::parse::parse_duration;
use image_cloud_sharing::limits::configured_limits;

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::report::{warn, warn_waiting};

/// The default timeout of status queries, commands to one node, and the key-value store.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClusterConnectionArguments {
    /// ID of a joined or local cluster; a unique prefix is enough
    #[arg(long, global = true, value_name = "ID", help_heading = "Cluster")]
    pub cluster: Option<String>,
    /// Comma-separated node addresses, e.g. 10.0.0.1:8001,10.0.0.2:8001; the port defaults to 8001
    #[arg(
        long,
        global = true,
        env = "CLOUD_NODES",
        value_delimiter = ',',
        value_name = "URL",
        help_heading = "Cluster"
    )]
    pub nodes: Vec<String>,
    /// Configuration file listing the nodes [default: remote nodes in config/cluster.toml or ./cluster.toml, then the
    /// cluster that was last started here or joined, then 127.0.0.1:8001 to 8003]
    #[arg(long, global = true, env = "CLOUD_CONFIG", value_name = "FILE", help_heading = "Cluster")]
    pub config: Option<PathBuf>,
    /// CA certificate for nodes that use TLS [default: ca.pem next to the admin token]
    #[arg(long, global = true, env = "CLOUD_CA", value_name = "FILE", help_heading = "Cluster")]
    pub ca: Option<PathBuf>,
    /// Admin token file [default: admin.token in the configured secrets directory, e.g. data/cluster]
    #[arg(long, global = true, env = "CLOUD_ADMIN_TOKEN_FILE", value_name = "FILE", help_heading = "Cluster")]
    pub admin_token_file: Option<PathBuf>,
    /// Time limit for each request, including retries [default: 10s for queries and the key-value store, otherwise
    /// 30s; a file transfer ends only after 30s without progress]
    #[arg(long, global = true, alias = "deadline", value_name = "TIME", value_parser = parse_duration, help_heading = "Cluster")]
    pub timeout: Option<Duration>,
    /// Key directory passed to the command. Joined clusters are recorded next to the keys.
    #[arg(skip)]
    pub keys: Option<PathBuf>,
    /// The `--user` passed to the command. It is added to the commands that hints suggest.
    #[arg(skip)]
    pub user: Option<String>,
    /// The image passed to the command. It replaces the `IMAGE` placeholder in hints.
    #[arg(skip)]
    pub image: Option<String>,
    /// Whether standard error is reserved for JSON.
    #[arg(skip)]
    pub is_json: bool,
    /// What `client shell` prints before the command's error, e.g. "line 3: ".
    #[arg(skip)]
    pub error_prefix: String,
    /// The hints that name the other clusters, once the command has chosen among several.
    #[arg(skip)]
    pub alternatives: Arc<OnceLock<String>>,
}

impl ClusterConnectionArguments {
    /// Creates the client without sending a request.
    pub fn open(&self) -> Result<Cluster, CommandError> {
        self.build_client(None)
    }

    /// Like [`open`](Self::open), but each request is limited to `default_timeout` unless `--timeout` is set.
    pub fn open_with_default_timeout(&self, default_timeout: Duration) -> Result<Cluster, CommandError> {
        self.build_client(Some(default_timeout))
    }

    fn build_client(&self, default_timeout: Option<Duration>) -> Result<Cluster, CommandError> {
        let mut settings = self.settings_with_default_timeout(default_timeout)?;
        if let Some(node) = settings.nodes.iter().find(|node| settings.credentials.withholds_token(node)) {
            warn(format!(
                "not sending the admin token to {} because the connection is not encrypted; hint: use an https \
                 address, or the loopback address on the node's machine",
                node.url
            ));
        }
        settings.on_wait = warn_waiting;
        let cluster = Cluster::new(settings)?;
        if !self.options().has_explicit_addresses() {
            follow_members(&cluster);
        }
        // Without `--timeout`, a transfer may take any time, as long as it makes progress.
        Ok(if self.timeout.is_none() { cluster.with_stall_timeout() } else { cluster })
    }

    fn settings_with_default_timeout(&self, default_timeout: Option<Duration>) -> Result<ClientSettings, CommandError> {
        let mut settings = self.settings()?;
        settings.request_deadline = self.timeout.or(default_timeout).unwrap_or(settings.request_deadline);
        Ok(settings)
    }

    /// Returns the node addresses and credentials.
    pub fn settings(&self) -> Result<ClientSettings, CommandError> {
        let selection = self.select()?;
        // A selection has a note if the cluster was chosen among several.
        if let Some(note) = &selection.note {
            // A command may call this method repeatedly. Only the first call saves the hints and prints the note.
            let is_first_call = self.alternatives.set(selection.hints()).is_ok();
            if is_first_call && !self.is_json {
                diagnostic!("note: {}", one_line(note));
            }
        }
        let Selection { nodes, credentials, .. } = selection;
        let answer_limit = self.limits().max_file_bytes();
        let seed = rand::random();
        Ok(self.with_timeout(ClientSettings { credentials, answer_limit, ..ClientSettings::new(nodes, seed) }))
    }

    /// Applies `--timeout` or its defaults.
    pub fn with_timeout(&self, settings: ClientSettings) -> ClientSettings {
        ClientSettings {
            request_deadline: self.timeout.unwrap_or(settings.request_deadline),
            query_timeout: self.timeout.unwrap_or(QUERY_TIMEOUT),
            ..settings
        }
    }

    /// Returns the configured image limits, or the defaults if the configuration is missing or invalid.
    pub fn limits(&self) -> ImageSizeLimits {
        configured_limits(self.config.as_deref())
    }

    /// Returns the key file of this directory's cluster, if it exists. Contacts no node.
    pub fn local_cluster_key(&self) -> Option<PathBuf> {
        let options = ClusterOptions { config: self.config.clone(), ..ClusterOptions::from_env() };
        let local = options.load_local().ok()?;
        let path = local.config.secrets_directory().join(CLUSTER_KEY_FILE);
        path.exists().then_some(path)
    }

    fn options(&self) -> ClusterOptions {
        let Self { cluster, nodes, config, ca, admin_token_file, keys, .. } = self.clone();
        let defaults = ClusterOptions::from_env();
        ClusterOptions { cluster, nodes, config, ca, admin_token_file, keys: keys.or(defaults.keys), ..defaults }
    }

    fn select(&self) -> Result<Selection, CommandError> {
        self.options().select().map_err(|error| match error {
            SelectionError::Local(error) => error.into(),
            SelectionError::Secrets(error) => error.into(),
            SelectionError::UnknownCa(_) => CommandError::new(CliExitCode::Unavailable, error.to_string()),
            SelectionError::SeveralInvitations(_)
            | SelectionError::SeveralOwners(_)
            | SelectionError::TooManyAddresses(_)
            | SelectionError::OtherUser(_)
            | SelectionError::ForeignCa { .. }
            | SelectionError::AmbiguousId { .. }
            | SelectionError::UnconfirmedId { .. }
            | SelectionError::UnknownId { .. } => CommandError::new(CliExitCode::Usage, error.to_string()),
        })
    }

    /// Makes the hints of `error` point to another cluster, if the selected one is unavailable. Also fills in the
    /// command's image and user.
    pub fn complete_hints(&self, mut error: CommandError) -> CommandError {
        if let Some(hints) = self.alternatives.get()
            && error.exit == CliExitCode::Unavailable
        {
            let message = error.message.get_or_insert_with(|| "the cluster is unavailable".to_owned());
            message.push_str(hints);
        }
        error.with_image(self.image.as_deref()).with_user_flag(self.user.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;

    use super::*;

    #[test]
    fn nodes_flag_overrides_config_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.toml");
        std::fs::write(&path, "[[nodes]]\nid = 7\nhttp = \"127.0.0.1:9999\"\n").unwrap();
        let resolve_nodes = |nodes: &[&str]| {
            let nodes = nodes.iter().map(|&text| text.to_owned()).collect();
            let target = ClusterConnectionArguments {
                nodes,
                config: Some(path.clone()),
                ..ClusterConnectionArguments::default()
            };
            target.settings().map(|settings| settings.nodes)
        };
        let from_file = resolve_nodes(&[]).unwrap();
        assert_eq!((from_file[0].node, from_file[0].url.as_str()), (Some(NodeId(7)), "http://127.0.0.1:9999"));
        let explicit = resolve_nodes(&["127.0.0.1:1", "", "http://127.0.0.1:2"]).unwrap();
        let urls: Vec<_> = explicit.iter().map(|node| node.url.as_str()).collect();
        assert_eq!(urls, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
        assert_eq!(resolve_nodes(&["nonsense::"]).unwrap_err().exit, CliExitCode::Usage);
        assert_eq!(resolve_nodes(&["127.0.0.1:1"; 5000]).unwrap_err().exit, CliExitCode::Usage);
    }

    #[test]
    fn timeout_flag_replaces_each_default_timeout() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.toml");
        std::fs::write(&path, "").unwrap();
        let request_and_query_seconds = |line: &str, default_timeout: Option<Duration>| {
            let parsed = crate::args::parse(line.split(' ').map(std::ffi::OsString::from)).unwrap();
            // The other options may come from the environment variables of the developer.
            let target = ClusterConnectionArguments {
                timeout: parsed.target.timeout,
                config: Some(path.clone()),
                ..ClusterConnectionArguments::default()
            };
            let settings = target.settings_with_default_timeout(default_timeout).unwrap();
            (settings.request_deadline.as_secs(), settings.query_timeout.as_secs())
        };
        assert_eq!(request_and_query_seconds("client list", None), (30, 10));
        assert_eq!(request_and_query_seconds("client list", Some(QUERY_TIMEOUT)), (10, 10));
        for line in ["client list --timeout 2m", "client list --deadline 2m"] {
            assert_eq!(request_and_query_seconds(line, None), (120, 120), "{line}");
            assert_eq!(request_and_query_seconds(line, Some(QUERY_TIMEOUT)), (120, 120), "{line}");
        }
    }

    /// The client must be able to send, read and unseal any image that the configured nodes can seal.
    #[test]
    fn limits_come_from_config() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.toml");
        let limits = |text: &str| {
            std::fs::write(&path, text).unwrap();
            let config = Some(path.clone());
            ClusterConnectionArguments { config, ..ClusterConnectionArguments::default() }.limits()
        };
        assert_eq!(limits(""), ImageSizeLimits::default());
        let raised = limits("[limits]\nsealed_mib = 500\noriginal_mib = 200\nmegapixels = 300\nside = 40000\n");
        assert_eq!((raised.sealed_bytes, raised.original_bytes), (500 << 20, 200 << 20));
        assert_eq!((raised.pixels, raised.side), (300_000_000, 40_000));
    }

    #[test]
    fn missing_config_file_is_not_found_error() {
        let missing =
            ClusterConnectionArguments { config: Some("no/such.toml".into()), ..ClusterConnectionArguments::default() };
        assert_eq!(missing.settings().unwrap_err().exit, CliExitCode::NotFound);
    }
}
