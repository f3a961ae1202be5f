//! Configuration overrides from environment variables such as `NODE_ID`. This module only parses the values; the caller
//! reads the environment.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::parse::integer_parser;
use log::LevelFilter;

use super::file::{ClusterConfig, ConfigError, ConfiguredNode};
use super::validate::MAX_MS;

/// This node's ID. If unset, all other variables are ignored.
pub const NODE_ID: &str = "NODE_ID";
/// The HTTP port.
pub const PORT: &str = "PORT";
/// A JSON map from node ID to URL, e.g. `{"2":"http://localhost:8002"}`.
pub const PEERS_JSON: &str = "PEERS_JSON";
/// The log level.
pub const LOG_LEVEL: &str = "LOG_LEVEL";
/// The Raft timing variables, each paired with the configuration key that it overrides.
const TIMING_VARS: [(&str, &str); 3] = [
    ("HEARTBEAT_MS", "election.raft_heartbeat_ms"),
    ("ELECTION_MIN_MS", "election.raft_election_min_ms"),
    ("ELECTION_MAX_MS", "election.raft_election_max_ms"),
];

/// The environment variables that are set, by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvOverrides(BTreeMap<&'static str, String>);

/// An HTTP port for this node that takes precedence over the node list.
struct PortOverride {
    port: u16,
    /// The flag or variable that set the port.
    source: String,
}

impl EnvOverrides {
    /// Reads each variable with `read`, treating empty values as unset. Returns `None` without `NODE_ID`, because many
    /// environments set `PORT` for other programs.
    pub fn new(read: impl Fn(&str) -> Option<String>) -> Option<EnvOverrides> {
        let names = [NODE_ID, PORT, PEERS_JSON, LOG_LEVEL].into_iter().chain(TIMING_VARS.map(|(name, _)| name));
        let mut values = BTreeMap::new();
        for name in names {
            let Some(raw) = read(name) else { continue };
            let text = raw.replace(char::is_control, " ");
            if !text.trim().is_empty() {
                values.insert(name, text);
            }
        }
        values.contains_key(NODE_ID).then_some(EnvOverrides(values))
    }

    /// Removes a variable that is overridden by a flag or another variable, and returns its value.
    pub fn remove(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Returns this node's ID.
    ///
    /// # Errors
    /// Returns [`ConfigError::Variable`] if `NODE_ID` is missing or invalid.
    pub fn node(&self) -> Result<NodeId, ConfigError> {
        self.parse_var(NODE_ID, str::parse)?.ok_or_else(|| variable_error(NODE_ID, "not set"))
    }

    /// Returns the log level, if `LOG_LEVEL` is set.
    ///
    /// # Errors
    /// Returns [`ConfigError::Variable`] if the value is not a valid log level.
    pub fn log_level(&self) -> Result<Option<LevelFilter>, ConfigError> {
        self.parse_var(LOG_LEVEL, |text| {
            text.parse()
                .map_err(|_| format!("\"{text}\" is not a log level; hint: use error, warn, info, debug, trace or off"))
        })
    }

    /// Applies the overrides to `config`. `listen` is the `--listen` port, if any, paired with the flag or variable
    /// that set it. It takes precedence over `PORT`.
    ///
    /// # Errors
    /// Fails if a variable is malformed, or conflicts with another variable or the rest of the configuration.
    pub fn apply(&self, config: &mut ClusterConfig, listen: Option<(u16, String)>) -> Result<(), ConfigError> {
        self.apply_timings(config)?;
        let id = self.node()?;
        let port_override = self.port_override(listen)?;

        if let Some(nodes) = self.parse_var(PEERS_JSON, parse_peers_json)? {
            replace_nodes(config, nodes, id, port_override.as_ref())?;
        }

        if let Some(PortOverride { port, source }) = port_override
            && let Some(node_config) = config.nodes.iter_mut().find(|node| node.id == id)
        {
            node_config.http = node_config.http.with_port(port);
            config.origins.record(&format!("nodes.{id}"), source);
        }
        // The configuration was valid before the overrides, so any error is caused by them. Include them in the
        // message.
        config.validate().map_err(|error| ConfigError::Variable(format!("{self}: {error}")))
    }

    /// Returns the port from `listen`, or else the one from `PORT`.
    fn port_override(&self, listen: Option<(u16, String)>) -> Result<Option<PortOverride>, ConfigError> {
        if let Some((port, source)) = listen {
            return Ok(Some(PortOverride { port, source }));
        }
        let port = self.parse_var(PORT, integer_parser(1..=u16::MAX))?;
        Ok(port.map(|port| PortOverride { port, source: PORT.to_owned() }))
    }

    fn apply_timings(&self, config: &mut ClusterConfig) -> Result<(), ConfigError> {
        let election = &mut config.election;
        // The fields are in the order of `TIMING_VARS`.
        let fields =
            [&mut election.raft_heartbeat_ms, &mut election.raft_election_min_ms, &mut election.raft_election_max_ms];
        for (field, (name, key)) in fields.into_iter().zip(TIMING_VARS) {
            if let Some(value) = self.parse_var(name, integer_parser(1..=MAX_MS))? {
                *field = value;
                config.origins.record(key, name);
            }
        }

        let heartbeat = election.raft_heartbeat_ms;
        let election_min = election.raft_election_min_ms;
        let election_max = election.raft_election_max_ms;
        if heartbeat < election_min && election_min < election_max {
            return Ok(());
        }
        Err(ConfigError::Variable(format!(
            "HEARTBEAT_MS ({heartbeat}), ELECTION_MIN_MS ({election_min}) and ELECTION_MAX_MS ({election_max}) must \
             be in increasing order; hint: set all three, e.g. to 100, 400 and 600"
        )))
    }

    fn parse_var<T>(&self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, ConfigError> {
        let Some(text) = self.0.get(name) else { return Ok(None) };
        let value = parse(text.trim()).map_err(|reason| variable_error(name, &reason))?;
        Ok(Some(value))
    }
}

/// Formats each variable as `NAME=value`, for logs and error messages.
impl fmt::Display for EnvOverrides {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|(name, text)| format!("{name}={text}")).collect();
        formatter.write_str(&pairs.join(", "))
    }
}

/// Replaces the configured nodes with those from `PEERS_JSON`, and adds this node if that list omits it.
fn replace_nodes(
    config: &mut ClusterConfig,
    nodes: Vec<ConfiguredNode>,
    own_id: NodeId,
    port_override: Option<&PortOverride>,
) -> Result<(), ConfigError> {
    config.nodes = nodes;
    config.origins.record("nodes", PEERS_JSON);
    if let Ok(listed) = config.node(own_id) {
        warn_if_port_differs(listed, port_override);
    } else {
        config.nodes.push(loopback_node(own_id, port_override)?);
    }
    config.nodes.sort_by_key(|node| node.id);
    check_reachable(config, own_id)
}

/// Warns if the override replaces the port that `PEERS_JSON` lists for this node.
fn warn_if_port_differs(listed: &ConfiguredNode, port_override: Option<&PortOverride>) {
    let Some(PortOverride { port, source }) = port_override else { return };
    let id = listed.id;
    let listed_port = listed.http.port();
    if listed_port != *port {
        log::warn!("node {id}: ignoring port {listed_port} from {PEERS_JSON} because {source} specifies {port}");
    }
}

/// Returns the entry to use for this node if `PEERS_JSON` omits it.
fn loopback_node(id: NodeId, port_override: Option<&PortOverride>) -> Result<ConfiguredNode, ConfigError> {
    let Some(port_override) = port_override else {
        return Err(variable_error(PORT, "not set; hint: set this node's HTTP port, e.g. PORT=8001"));
    };
    let http = SocketAddr::from((Ipv4Addr::LOCALHOST, port_override.port)).into();
    Ok(ConfiguredNode { id, http, peer: None })
}

/// Rejects a loopback address for this node if any of its peers is on another machine.
fn check_reachable(config: &ClusterConfig, id: NodeId) -> Result<(), ConfigError> {
    let is_on_loopback = config.node(id).is_ok_and(|node| node.http.is_loopback());
    let has_remote_node = config.nodes.iter().any(|node| !node.http.is_loopback());
    if is_on_loopback && has_remote_node {
        let message = format!(
            "node {id} has no address that other machines can reach; hint: add one, e.g. \
             \"{id}\":\"https://10.0.0.1:8001\""
        );
        return Err(variable_error(PEERS_JSON, &message));
    }
    Ok(())
}

fn variable_error(name: &str, reason: &str) -> ConfigError {
    ConfigError::Variable(format!("{name}: {reason}"))
}

/// Parses the node list in `PEERS_JSON`.
fn parse_peers_json(text: &str) -> Result<Vec<ConfiguredNode>, String> {
    let urls: BTreeMap<String, String> = serde_json::from_str(text).map_err(|error| {
        format!(
            "{error}; hint: use the form '{{\"2\":\"http://localhost:8002\"}}', including the single quotes in a shell"
        )
    })?;
    // The map keeps only the last URL for a duplicate key, so detect duplicates by counting the URLs in the text.
    if urls.len() < text.matches("://").count() {
        return Err("a node is listed twice; hint: give each node a unique ID".to_owned());
    }
    let mut nodes = Vec::new();
    for (id, url) in &urls {
        let id: NodeId = id.parse()?;
        let http = parse_node_url(url).map_err(|reason| format!("node {id}: {reason}"))?;
        nodes.push(ConfiguredNode { id, http, peer: None });
    }
    Ok(nodes)
}

/// Parses a URL such as `http://localhost:8002` or `https://10.0.0.2:8001`.
fn parse_node_url(url: &str) -> Result<HostAndPort, String> {
    let (scheme, host_and_port) = url.split_once("://").unwrap_or_default();
    let is_tls = match scheme {
        "http" => false,
        "https" => true,
        _ => return Err(format!("\"{url}\" is not a valid node URL; hint: use the form http://localhost:8002")),
    };
    let address: HostAndPort = host_and_port.trim_end_matches('/').parse().map_err(|error| format!("{error}"))?;
    // Normalize `localhost` to 127.0.0.1, so that both spellings compare equal.
    let address = address.to_socket_addr().map_or(address, HostAndPort::from);
    if address.is_loopback() && is_tls {
        return Err(format!("nodes on the same machine use plain HTTP; hint: use http://{address}"));
    }
    if !address.is_loopback() && !is_tls {
        return Err(format!(
            "http://{address} is not a loopback address, and nodes on different machines require TLS; hint: list all \
             nodes in config/cluster.toml, run `cloud-node init --out secrets`, start each node with its own bundle \
             (--secrets), and use https://{address}"
        ));
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONLY_NODE_2: &str = r#"{"2":"http://localhost:8002"}"#;

    fn overrides_from(vars: &[(&str, &str)]) -> Option<EnvOverrides> {
        let vars: BTreeMap<_, _> = vars.iter().copied().collect();
        EnvOverrides::new(|name| vars.get(name).map(|text| (*text).to_owned()))
    }

    /// Applies `vars` to the default configuration, as node 1.
    fn apply_for_node_1(vars: &[(&str, &str)]) -> Result<ClusterConfig, String> {
        let mut config = ClusterConfig::default();
        let overrides = overrides_from(&[&[(NODE_ID, "1")], vars].concat()).unwrap();
        overrides.log_level().and_then(|_| overrides.apply(&mut config, None)).map_err(|error| error.to_string())?;
        Ok(config)
    }

    fn format_nodes(vars: &[(&str, &str)]) -> String {
        let nodes = apply_for_node_1(vars).unwrap().nodes;
        nodes.iter().map(|node| format!("{}={}", node.id, node.http)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn overrides_require_node_id_and_ignore_empty_values() {
        assert_eq!(overrides_from(&[(PORT, "no port"), (PEERS_JSON, "{")]), None);
        assert_eq!(overrides_from(&[(NODE_ID, " "), (PORT, "no port")]), None);
        let empty = apply_for_node_1(&[(PORT, ""), (PEERS_JSON, " "), ("HEARTBEAT_MS", "\n"), (LOG_LEVEL, "")]);
        assert_eq!(empty.unwrap(), ClusterConfig::default());
    }

    #[test]
    fn peers_json_replaces_configured_nodes() {
        assert_eq!(format_nodes(&[(PORT, "8001"), (PEERS_JSON, ONLY_NODE_2)]), "1=127.0.0.1:8001 2=127.0.0.1:8002");
        let all_nodes = r#"{"2":"http://[::1]:8002/","1":"http://localhost:8011"}"#;
        assert_eq!(format_nodes(&[(PEERS_JSON, all_nodes)]), "1=127.0.0.1:8011 2=[::1]:8002");
        assert_eq!(format_nodes(&[(PEERS_JSON, all_nodes), (PORT, "8001")]), "1=127.0.0.1:8001 2=[::1]:8002");
        assert_eq!(format_nodes(&[(PEERS_JSON, "{}"), (PORT, "8001")]), "1=127.0.0.1:8001");
        assert_eq!(format_nodes(&[(PORT, "8011")]), "1=127.0.0.1:8011 2=127.0.0.1:8002 3=127.0.0.1:8003");
        let remote_nodes = r#"{"1":"https://node-1:8001","2":"https://10.0.0.2:8001"}"#;
        assert_eq!(format_nodes(&[(PEERS_JSON, remote_nodes)]), "1=node-1:8001 2=10.0.0.2:8001");
    }

    #[test]
    fn timing_variables_affect_only_raft() {
        let [heartbeat, election_min, election_max] = TIMING_VARS.map(|(name, _)| name);
        for [heartbeat_ms, min_ms, max_ms] in [["100", "150", "300"], ["120", "900", "1600"]] {
            let election =
                apply_for_node_1(&[(heartbeat, heartbeat_ms), (election_min, min_ms), (election_max, max_ms)])
                    .unwrap()
                    .election;
            let timings = [election.raft_heartbeat_ms, election.raft_election_min_ms, election.raft_election_max_ms];
            assert_eq!(timings.map(|timing| timing.to_string()), [heartbeat_ms, min_ms, max_ms]);
            assert_eq!(election.heartbeat_ms, 20, "Bully heartbeat interval should be unchanged");
        }
    }

    #[test]
    fn errors_include_variable_reason_and_example() {
        for (vars, expected) in [
            (&[(NODE_ID, "worker-7")][..], &["NODE_ID: \"worker-7\" is not a node ID", "from 1 to 65535"][..]),
            (&[(PORT, "a\u{1b}b")], &["PORT: \"a b\" is not an integer from 1"]),
            (&[(PORT, "65000")], &["PORT=65000: ", "peer port would exceed 65535"]),
            (&[(PORT, "8002")], &["PORT=8002: ", "address 127.0.0.1:8002 of node 2 is already used by node 1"]),
            (&[(PEERS_JSON, ONLY_NODE_2)], &["PORT: not set", "PORT=8001"]),
            // The result of passing the JSON through a shell without single quotes.
            (&[(PEERS_JSON, "{2:http://localhost:8002}")], &["PEERS_JSON: key must be a string", "'{\"2\":\"http://"]),
            (&[(PEERS_JSON, r#"{"2":"http://[::1]:1","2":"http://[::1]:2"}"#)], &["PEERS_JSON: ", "twice"]),
            (&[(PEERS_JSON, r#"{"two":"http://[::1]:1"}"#)], &["PEERS_JSON: \"two\" is not a node ID"]),
            (&[(PEERS_JSON, r#"{"2":"localhost:8002"}"#)], &["PEERS_JSON: node 2: ", "http://localhost:8002"]),
            (
                &[(PEERS_JSON, r#"{"2":"http://localhost"}"#)],
                &["PEERS_JSON: node 2: \"localhost\" is not a valid address"],
            ),
            (&[(PEERS_JSON, r#"{"2":"https://localhost:1"}"#)], &["PEERS_JSON: node 2: ", "use http://127.0.0.1:1"]),
            (
                &[(PEERS_JSON, r#"{"2":"http://node-2:1"}"#)],
                &["PEERS_JSON: node 2: ", "`cloud-node init --out secrets`"],
            ),
            (
                &[(PEERS_JSON, r#"{"2":"https://node-2:1"}"#), (PORT, "1")],
                &["PEERS_JSON: node 1 has no address that other machines can reach"],
            ),
            (&[("HEARTBEAT_MS", "soon")], &["HEARTBEAT_MS: \"soon\" is not an integer"]),
            (
                &[("ELECTION_MAX_MS", "300")],
                &["ELECTION_MIN_MS (1600) and ELECTION_MAX_MS (300) must be in increasing order", "set all three"],
            ),
            (&[(LOG_LEVEL, "loud")], &["LOG_LEVEL: \"loud\" is not a log level; hint: use error, warn"]),
        ] {
            let error = apply_for_node_1(vars).unwrap_err();
            assert!(
                expected.iter().all(|fragment| error.contains(fragment)) && !error.contains('\u{1b}'),
                "{vars:?}: {error}"
            );
        }
    }
}
