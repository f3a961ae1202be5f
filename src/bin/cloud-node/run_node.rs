//! `cloud-node N`: builds a node's options from arguments, environment variables and the configuration file, then runs
//! the node.
//!
//! A node that `cloud-node create` or `join` has set up also has a saved [`JoinedNode`] record, which replaces the
//! configured list of nodes.

use clap::ArgMatches;
use image_cloud_admin::node_runner::LinkAddress;
use image_cloud_base::config::{ClusterConfig, ConfigError, ConfiguredNode, HttpTlsMode, JoinStage, JoinedNode};
use image_cloud_client::selection::{SelectedCluster, record_start};
use image_cloud_core::election::BootstrapMode;
use image_cloud_node::daemon::{NodeOptions, RoamingOptions, init_logging};
use image_cloud_node::offline::NodeError;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::MemberAddresses;

use crate::env_args::ArgsWithEnv;
use crate::join;
use crate::node_args::NodeArguments;

/// Arguments that override a cluster-wide setting, paired with the setting's key. `cloud-node config` reports the
/// argument as the setting's origin.
const SETTING_OVERRIDES: [(&str, &str); 8] = [
    ("data", "data"),
    ("secrets", "secrets"),
    ("insecure_http", "http.tls"),
    ("strategy", "election.strategy"),
    ("workers", "jobs.workers"),
    ("simulated_delay", "jobs.simulated_delay_ms"),
    ("cover", "jobs.cover"),
    ("failures", "failures.random"),
];

/// Runs the node specified on the command line or by `NODE_ID`.
pub fn run(arguments: &NodeArguments, matches: &ArgMatches, is_create_command: bool) -> Result<(), NodeError> {
    let inputs = ArgsWithEnv::new(arguments, matches, init_logging)?;
    let id = inputs.node.expect("clap requires a node unless NODE_ID is set");
    let options = build_options(id, &inputs)?;
    if let Some(variables) = &inputs.variables {
        log::info!("node {id}: configured by {variables}");
    }
    // Complete an unfinished setup. `create` does this even for a finished one, to print the next steps again.
    if let Some(joined) = JoinedNode::load(&options.config)?
        && (is_create_command || joined.stage != JoinStage::Done)
    {
        let selected = SelectedCluster { config: options.config.clone(), file: None };
        join::finish_in_background(selected, &joined, is_create_command);
    }

    let roaming = roaming_options(arguments, &options);
    image_cloud_node::daemon::run_roaming(options, &roaming)
}

/// Configures roaming, which lets a node keep running when the IP address of its computer changes.
fn roaming_options(arguments: &NodeArguments, options: &NodeOptions) -> RoamingOptions {
    let mut roaming = RoamingOptions::default();
    // `client` defaults to the cluster that the user last started. For a supervised node, the parent process records
    // the start, so that an automatic restart after a crash does not change the default.
    let is_supervised = options.exit_with_parent;
    if !is_supervised {
        roaming.on_start = Some(record_start);
    }
    // Without explicit listen addresses, the node may move when its computer's IP address changes.
    roaming.follows_computer = arguments.listen.is_none() && arguments.peer_listen.is_none();
    roaming.via.clone_from(&arguments.via);
    roaming
}

/// Merges the configuration file, environment variables and arguments into the options for node `id`.
pub fn build_options(id: NodeId, inputs: &ArgsWithEnv) -> Result<NodeOptions, NodeError> {
    let arguments = &inputs.arguments;
    let mut config = load_config(arguments)?;
    // Read this path before `--data` changes it: it is where the existing cluster on this machine has its secrets.
    let local_cluster_secrets = config.secrets_directory();
    if let Some(variables) = &inputs.variables {
        variables.apply(&mut config, listen_port_and_origin(inputs))?;
    }
    if arguments.secrets.is_some() && !config.has_explicit_nodes() {
        log::warn!(
            "no node list is configured, so peers are assumed to be on this machine; hint: copy cluster.toml \
             from where you ran `cloud-node init` and put it next to the bundle, or specify it with --config"
        );
    }
    apply_arguments(&mut config, inputs);
    LinkAddress::apply_saved(&mut config)?;
    let joined = apply_joined_node(&mut config, id)?;

    // With `--join`, a node without secrets of its own takes those of the cluster on this machine.
    let has_own_secrets = config.secrets.is_some() || joined.is_some();
    let secrets_from = if arguments.join && !has_own_secrets { Some(local_cluster_secrets) } else { None };

    add_unlisted_node(&mut config, id, arguments);
    let configured_node = config.node(id).map_err(NodeError::NotConfigured)?.clone();
    apply_listen_addresses(&mut config, id, inputs);
    config.validate()?;
    let listening_node = config.node(id)?;
    let advertised = MemberAddresses::new(
        reachable_address(&listening_node.http, &configured_node.http),
        reachable_address(&listening_node.peer_address(), &configured_node.peer_address()),
    );

    Ok(NodeOptions {
        id,
        config,
        first_start: bootstrap_mode(arguments, joined.as_ref()),
        addresses: advertised,
        home: arguments.home.home.clone(),
        secrets_from,
        seed: arguments.seed.unwrap_or_else(image_cloud_base::time::unix_millis),
        exit_with_parent: arguments.with_parent,
    })
}

/// Returns the port of the listen address, and the flag or variable that set it.
fn listen_port_and_origin(inputs: &ArgsWithEnv) -> Option<(u16, String)> {
    let listen = inputs.arguments.listen.as_ref()?;
    let origin = inputs.origin("listen")?;
    Some((listen.port(), origin))
}

/// Applies and returns the saved [`JoinedNode`] record, if there is one. Fails if it belongs to a node other than `id`.
fn apply_joined_node(config: &mut ClusterConfig, id: NodeId) -> Result<Option<JoinedNode>, NodeError> {
    let Some(joined) = JoinedNode::apply(config)? else { return Ok(None) };
    let saved_id = joined.id();
    if saved_id != id {
        let data = config.data.display();
        let text = format!("{data} holds node {saved_id}, not node {id}; hint: run `cloud-node {saved_id}`");
        return Err(ConfigError::Contradiction(text).into());
    }
    // `apply` has set the node's most recent address. Start from the preferred one instead, which the node uses
    // whenever the computer has that address.
    config.nodes = vec![joined.preferred.clone()];
    Ok(Some(joined))
}

/// Adds an entry for a node that was added at runtime and is missing from the configuration file. Such a node takes its
/// address from `--listen`, and discovers its peers from its log.
fn add_unlisted_node(config: &mut ClusterConfig, id: NodeId, arguments: &NodeArguments) {
    let was_added = arguments.join || config.node_directory(id).exists();
    let is_listed = config.node(id).is_ok();
    if was_added
        && !is_listed
        && let Some(http) = &arguments.listen
    {
        config.nodes.push(ConfiguredNode { id, http: http.clone(), peer: None });
    }
}

/// Overrides the addresses of node `id` with `--listen` and `--peer-listen`.
fn apply_listen_addresses(config: &mut ClusterConfig, id: NodeId, inputs: &ArgsWithEnv) {
    for node in config.nodes.iter_mut().filter(|node| node.id == id) {
        if let Some(http) = &inputs.arguments.listen {
            node.http = http.clone();
        }
        if let Some(peer) = &inputs.arguments.peer_listen {
            node.peer = Some(peer.clone());
        }
    }
    let origins: Vec<String> =
        ["listen", "peer_listen"].into_iter().filter_map(|argument| inputs.origin(argument)).collect();
    if !origins.is_empty() {
        config.origins.record(&format!("nodes.{id}"), origins.join(", "));
    }
}

/// Decides when the node may form a new cluster. A node that joins an existing cluster never does.
fn bootstrap_mode(arguments: &NodeArguments, joined: Option<&JoinedNode>) -> BootstrapMode {
    let is_joining = match joined {
        Some(joined) => joined.stage != JoinStage::Create,
        None => arguments.join,
    };
    if is_joining {
        BootstrapMode::Never
    } else if arguments.bootstrap {
        BootstrapMode::Majority
    } else {
        BootstrapMode::Everybody
    }
}

/// Returns the cluster-wide configuration, ignoring node-specific arguments.
pub fn cluster_config(inputs: &ArgsWithEnv) -> Result<ClusterConfig, ConfigError> {
    let mut config = load_config(&inputs.arguments)?;
    apply_arguments(&mut config, inputs);
    LinkAddress::apply_saved(&mut config)?;
    JoinedNode::apply(&mut config)?;
    config.validate()?;
    Ok(config)
}

fn load_config(arguments: &NodeArguments) -> Result<ClusterConfig, ConfigError> {
    let path = arguments.config.as_deref();
    match &arguments.secrets {
        Some(bundle) => ClusterConfig::load_for(bundle, path),
        None => ClusterConfig::load(path),
    }
}

/// Applies the arguments that override cluster-wide settings.
fn apply_arguments(config: &mut ClusterConfig, inputs: &ArgsWithEnv) {
    let arguments = inputs.arguments.clone();
    config.data = arguments.data.unwrap_or_else(|| config.data.clone());
    config.secrets = arguments.secrets.or_else(|| config.secrets.clone());
    if arguments.insecure_http {
        config.http.tls = HttpTlsMode::Never;
    }
    config.election.strategy = arguments.strategy.unwrap_or(config.election.strategy);
    config.jobs.workers = arguments.workers.unwrap_or(config.jobs.workers);
    config.jobs.simulated_delay_ms = arguments.simulated_delay.unwrap_or(config.jobs.simulated_delay_ms);
    config.jobs.cover = arguments.cover.or_else(|| config.jobs.cover.clone());
    if arguments.failures {
        config.failures.random = true;
    }

    for (argument, key) in SETTING_OVERRIDES {
        if let Some(origin) = inputs.origin(argument) {
            config.origins.record(key, origin);
        }
    }
}

/// Returns the address to advertise for a node bound to `listen_address`. A wildcard address (0.0.0.0) has no usable
/// host, so the configured host is used.
fn reachable_address(listen_address: &HostAndPort, configured: &HostAndPort) -> HostAndPort {
    if listen_address.is_unspecified() { configured.with_port(listen_address.port()) } else { listen_address.clone() }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::tests::parse;

    fn options_for(flags: &str) -> (NodeOptions, RoamingOptions) {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cluster.toml");
        std::fs::write(&file, "").unwrap();
        let mut words = vec!["1", "--config", file.to_str().unwrap(), "--data", directory.path().to_str().unwrap()];
        words.extend(flags.split_whitespace());
        let (arguments, matches) = parse::<NodeArguments>(&words);
        let inputs = ArgsWithEnv::new(&arguments, &matches, |_| {}).unwrap();
        let options = build_options(NodeId(1), &inputs).unwrap();
        let roaming = roaming_options(&arguments, &options);
        (options, roaming)
    }

    #[test]
    fn flags_decide_when_a_node_forms_a_cluster() {
        for (flag, mode) in
            [("", BootstrapMode::Everybody), ("--bootstrap", BootstrapMode::Majority), ("--join", BootstrapMode::Never)]
        {
            let (options, _) = options_for(flag);
            assert_eq!(options.first_start, mode, "{flag}");
            assert_eq!(options.secrets_from.is_some(), flag == "--join", "{flag}");
        }
    }

    #[test]
    fn node_roams_unless_it_has_a_listen_address() {
        let (_, roaming) = options_for("--via 127.0.0.2,127.0.0.3");
        assert!(roaming.follows_computer);
        assert_eq!(roaming.via, [IpAddr::from([127, 0, 0, 2]), IpAddr::from([127, 0, 0, 3])]);
        for flag in ["--listen", "--peer-listen"] {
            let (_, roaming) = options_for(&format!("{flag} 127.0.0.1:21103"));
            assert!(!roaming.follows_computer, "{flag}");
        }
    }

    #[test]
    fn supervised_node_does_not_change_the_default_cluster() {
        for (flag, records_start) in [("", true), ("--with-parent", false)] {
            let (_, roaming) = options_for(flag);
            assert_eq!(roaming.on_start.is_some(), records_start, "{flag}");
        }
    }

    #[test]
    fn home_without_a_value_leaves_the_addresses_to_detection() {
        assert_eq!(options_for("").0.home, None);
        assert_eq!(options_for("--home").0.home, Some(Vec::new()));
    }
}
