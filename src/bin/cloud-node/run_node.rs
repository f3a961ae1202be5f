//! `cloud-node N`: builds a node's options from arguments, environment variables and the configuration file, then runs
//! the node.

use clap::ArgMatches;
use image_cloud_base::config::{ClusterConfig, ConfigError, ConfiguredNode, HttpTlsMode, JoinStage, JoinedNode};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_client::node_runner::{LinkAddress, SelectedCluster};
use image_cloud_client::selection::record_start;
use image_cloud_core::election::BootstrapMode;
use image_cloud_node::admin::NodeError;
use image_cloud_node::daemon::{NodeOptions, RoamingOptions, init_logging};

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

/// Runs the node specified on the command line or by `NODE_ID`. `is_create` is set for `cloud-node create`.
pub fn run(arguments: &NodeArguments, matches: &ArgMatches, is_create: bool) -> Result<(), NodeError> {
    let args = ArgsWithEnv::new(arguments, matches, init_logging)?;
    let id = args.node.expect("clap requires a node unless NODE_ID is set");
    let options = build_options(id, &args)?;
    if let Some(variables) = &args.variables {
        log::info!("node {id}: configured by {variables}");
    }
    if let Some(joined) =
        JoinedNode::load(&options.config)?.filter(|joined| is_create || joined.stage != JoinStage::Done)
    {
        join::finish_in_background(SelectedCluster { config: options.config.clone(), file: None }, &joined, is_create);
    }
    let mut roaming = RoamingOptions::default();
    // The parent records its own start, and a restart after a crash is not the user's choice.
    roaming.on_start = (!options.exit_with_parent).then_some(record_start);
    roaming.follows_computer = arguments.listen.is_none() && arguments.peer_listen.is_none();
    roaming.via.clone_from(&arguments.via);
    image_cloud_node::daemon::run_roaming(options, &roaming)
}

/// Merges the configuration file, environment variables and arguments into the options for node `id`.
pub fn build_options(id: NodeId, args: &ArgsWithEnv) -> Result<NodeOptions, NodeError> {
    let arguments = &args.arguments;
    let mut config = load_config(arguments)?;
    let default_secrets = config.secrets_directory();
    if let Some(variables) = &args.variables {
        let listen_port = arguments.listen.as_ref().map(HostAndPort::port).zip(args.origin("listen"));
        variables.apply(&mut config, listen_port)?;
    }
    if arguments.secrets.is_some() && !config.has_explicit_nodes() {
        log::warn!(
            "no node list is configured, so peers are assumed to be on this machine; hint: copy cluster.toml \
             from where you ran `cloud-node init` and put it next to the bundle, or specify it with --config"
        );
    }
    apply_arguments(&mut config, args);
    LinkAddress::apply_saved(&mut config)?;
    let joined = JoinedNode::apply(&mut config)?;
    if let Some(joined) = &joined {
        if joined.id() != id {
            let (data, own) = (config.data.display(), joined.id());
            let text = format!("{data} holds node {own}, not node {id}; hint: run `cloud-node {own}`");
            return Err(ConfigError::Contradiction(text).into());
        }
        config.nodes = vec![joined.preferred.clone()];
    }
    let secrets_from = Some(default_secrets).filter(|_| arguments.join && config.secrets.is_none() && joined.is_none());
    // A node added at runtime may be missing from the configuration file. It discovers its peers from its log.
    let was_added = arguments.join || config.node_directory(id).exists();
    if let (Err(_), true, Some(http)) = (config.node(id), was_added, &arguments.listen) {
        config.nodes.push(ConfiguredNode { id, http: http.clone(), peer: None });
    }
    let configured = config.node(id).map_err(NodeError::NotConfigured)?.clone();
    for node in config.nodes.iter_mut().filter(|node| node.id == id) {
        node.http = arguments.listen.clone().unwrap_or_else(|| node.http.clone());
        node.peer = arguments.peer_listen.clone().or_else(|| node.peer.clone());
    }
    let addresses: Vec<String> =
        ["listen", "peer_listen"].into_iter().filter_map(|argument| args.origin(argument)).collect();
    if !addresses.is_empty() {
        config.origins.record(&format!("nodes.{id}"), addresses.join(", "));
    }
    config.validate()?;
    let effective = config.node(id)?;
    let advertised = MemberAddresses::new(
        reachable_address(&effective.http, &configured.http),
        reachable_address(&effective.peer_address(), &configured.peer_address()),
    );
    let seed = arguments.seed.unwrap_or_else(image_cloud_base::time::unix_millis);
    let is_joining = joined.map_or(arguments.join, |joined| joined.stage != JoinStage::Create);
    let first_start = match (is_joining, arguments.bootstrap) {
        (true, _) => BootstrapMode::Never,
        (false, true) => BootstrapMode::Majority,
        (false, false) => BootstrapMode::Everybody,
    };
    let (home, exit_with_parent) = (arguments.home.home.clone(), arguments.with_parent);
    Ok(NodeOptions { id, config, first_start, place: advertised, home, secrets_from, seed, exit_with_parent })
}

/// Returns the cluster-wide configuration, ignoring node-specific arguments.
pub fn cluster_config(args: &ArgsWithEnv) -> Result<ClusterConfig, ConfigError> {
    let mut config = load_config(&args.arguments)?;
    apply_arguments(&mut config, args);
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
fn apply_arguments(config: &mut ClusterConfig, args: &ArgsWithEnv) {
    let arguments = args.arguments.clone();
    config.data = arguments.data.unwrap_or_else(|| config.data.clone());
    config.secrets = arguments.secrets.or_else(|| config.secrets.clone());
    if arguments.insecure_http {
        config.http.tls = HttpTlsMode::Never;
    }
    config.election.strategy = arguments.strategy.unwrap_or(config.election.strategy);
    config.jobs.workers = arguments.workers.unwrap_or(config.jobs.workers);
    config.jobs.simulated_delay_ms = arguments.simulated_delay.unwrap_or(config.jobs.simulated_delay_ms);
    config.jobs.cover = arguments.cover.or_else(|| config.jobs.cover.clone());
    config.failures.random |= arguments.failures;
    for (argument, key) in SETTING_OVERRIDES {
        if let Some(origin) = args.origin(argument) {
            config.origins.record(key, origin);
        }
    }
}

/// Returns the address to advertise for a node bound to `listen_address`. A wildcard address (0.0.0.0) has no usable
/// host, so the configured host is used.
fn reachable_address(listen_address: &HostAndPort, configured: &HostAndPort) -> HostAndPort {
    if listen_address.is_unspecified() { configured.with_port(listen_address.port()) } else { listen_address.clone() }
}
