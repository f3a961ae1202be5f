//! Merges a node's command-line arguments with its environment variables. `NODE_ID` and related variables apply only if
//! the command line does not specify a node.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};
use image_cloud_base::cli::exit_with_parser_message;
use image_cloud_base::config::ConfigError;
use image_cloud_base::config::env::{EnvOverrides, LOG_LEVEL, NODE_ID, PEERS_JSON, PORT};
use image_cloud_node::daemon::is_rust_log_set;
use image_cloud_protocol::id::NodeId;
use log::LevelFilter;

use crate::node_args::NodeArguments;

/// Command-line arguments together with the applicable environment variables.
pub struct ArgsWithEnv {
    /// `None` if the command applies to all nodes.
    pub node: Option<NodeId>,
    pub arguments: NodeArguments,
    /// `None` if `NODE_ID` is unset, or if the command line specifies a node, in which case the variables are ignored.
    pub variables: Option<EnvOverrides>,
    matches: ArgMatches,
}

/// Makes the node argument required unless `NODE_ID` is set.
pub fn command(mut command: Command) -> Command {
    let has_no_args = std::env::args_os().len() == 1;
    let has_node_id = variables_if_node_id_is_set().is_some();
    let has_peers = env_var(PEERS_JSON).is_some_and(|peers| !peers.is_empty());
    if has_no_args && has_peers && !has_node_id {
        let text =
            format!("{PEERS_JSON} is set but {NODE_ID} is not\nhint: set it to this node's ID, e.g. {NODE_ID}=1");
        exit_with_parser_message(&command.error(ErrorKind::MissingRequiredArgument, text));
    }
    command.mut_arg("node", |node| node.required(!has_node_id))
}

fn variables_if_node_id_is_set() -> Option<EnvOverrides> {
    EnvOverrides::new(env_var)
}

fn env_var(name: &str) -> Option<String> {
    Some(std::env::var_os(name)?.to_string_lossy().into_owned())
}

impl ArgsWithEnv {
    /// Merges arguments and variables, initializes logging at the resulting level, and warns about ignored variables.
    pub fn new(
        arguments: &NodeArguments,
        matches: &ArgMatches,
        init_logging: fn(Option<LevelFilter>),
    ) -> Result<ArgsWithEnv, ConfigError> {
        let mut merged = ArgsWithEnv {
            node: arguments.node,
            arguments: arguments.clone(),
            variables: None,
            matches: matches.clone(),
        };

        // The warnings have to wait until logging is initialized.
        let mut warnings = Vec::new();
        let mut log_level = None;
        if let Some(mut variables) = variables_if_node_id_is_set() {
            if let Some(node) = merged.node {
                warnings.push(format!("ignoring {variables}: the command line specifies node {node}"));
            } else {
                merged.remove_overridden(&mut variables, &mut warnings);
                merged.node = Some(variables.node()?);
                log_level = variables.log_level()?;
                merged.variables = Some(variables);
            }
        }

        init_logging(log_level);
        for warning in &warnings {
            log::warn!("{warning}");
        }
        Ok(merged)
    }

    /// Removes the variables that `RUST_LOG` and `--listen` override, and adds warnings about them.
    fn remove_overridden(&self, variables: &mut EnvOverrides, warnings: &mut Vec<String>) {
        if is_rust_log_set() {
            let removed_level = variables.remove(LOG_LEVEL);
            if let Some(level) = removed_level {
                warnings.push(format!("ignoring {LOG_LEVEL}={level}: RUST_LOG is set"));
            }
        }
        if let Some(origin) = self.origin("listen")
            && let Some(listen) = &self.arguments.listen
        {
            let removed_port = variables.remove(PORT);
            if let Some(port) = removed_port
                && port.trim() != listen.port().to_string()
            {
                warnings.push(format!("ignoring {PORT}={port}: {origin} specifies {listen}"));
            }
        }
    }

    /// Returns the flag or variable that set an argument, or `None` if it has its default value.
    pub fn origin(&self, argument: &str) -> Option<String> {
        // A boolean flag disabled through its variable is equivalent to the default.
        if matches!(self.matches.try_get_one::<bool>(argument), Ok(Some(false))) {
            return None;
        }
        let command = NodeArguments::augment_args(Command::new("cloud-node"));
        let arg = command.get_arguments().find(|arg| arg.get_id() == argument)?;
        match self.matches.value_source(argument)? {
            ValueSource::CommandLine => Some(format!("--{}", arg.get_long()?)),
            ValueSource::EnvVariable => Some(arg.get_env()?.to_string_lossy().into_owned()),
            _ => None,
        }
    }
}
