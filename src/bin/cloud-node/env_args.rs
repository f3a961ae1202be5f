//! Combines the command line of a node with its environment variables. `NODE_ID` and the variables that belong to it count only if the
//! command line names no node.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};
use image_cloud_base::config::ConfigError;
use image_cloud_base::config::env::{LOG_LEVEL, NODE_ID, PEERS_JSON, PORT, Variables};
use image_cloud_base::id::NodeId;
use image_cloud_node::daemon::{init_logging, is_rust_log_set};

use crate::node_args::NodeArguments;

/// The command line, and the variables that count beside it.
pub struct Given {
    /// Which node it is; `None` if the command concerns all nodes.
    pub node: Option<NodeId>,
    pub arguments: NodeArguments,
    /// `None` if `NODE_ID` is not set, or if the command line names a node: the variables are ignored then.
    pub variables: Option<Variables>,
    matches: ArgMatches,
}

/// Makes the node a required argument of the command line, unless `NODE_ID` names it.
pub fn command(mut command: Command) -> Command {
    let is_alone = std::env::args_os().len() == 1;
    if is_alone && Variables::new(variable).is_none() && variable(PEERS_JSON).is_some_and(|peers| !peers.is_empty()) {
        let text = format!("{PEERS_JSON} is set, but not {NODE_ID}: it says which node this is, as in {NODE_ID}=1");
        command.error(ErrorKind::MissingRequiredArgument, text).exit();
    }
    command.mut_arg("node", |node| node.required(Variables::new(variable).is_none()))
}

fn variable(name: &str) -> Option<String> {
    Some(std::env::var_os(name)?.to_string_lossy().into_owned())
}

impl Given {
    /// Combines arguments and variables, and initialises logging at the level that they set. Then logs which variables are ignored.
    pub fn new(arguments: &NodeArguments, matches: &ArgMatches) -> Result<Given, ConfigError> {
        let mut given =
            Given { node: arguments.node, arguments: arguments.clone(), variables: None, matches: matches.clone() };
        let mut ignored = Vec::new();
        match (Variables::new(variable), given.node) {
            (Some(variables), Some(node)) => {
                ignored.push(format!("{variables}: not used, since the command line names node {node}"));
            }
            (Some(mut variables), None) => {
                if is_rust_log_set()
                    && let Some(level) = variables.remove(LOG_LEVEL)
                {
                    ignored.push(format!("{LOG_LEVEL}={level}: not used, since RUST_LOG is set"));
                }
                if let (Some(listen), Some(by)) = (&given.arguments.listen, given.origin("listen"))
                    && let Some(port) = variables.remove(PORT)
                    && port.trim() != listen.port().to_string()
                {
                    ignored.push(format!("{PORT}={port}: not used, since {by} says {listen}"));
                }
                given.node = Some(variables.node()?);
                given.variables = Some(variables);
            }
            (None, _) => {}
        }
        init_logging(given.variables.as_ref().map_or(Ok(None), Variables::log_level)?);
        ignored.iter().for_each(|text| log::warn!("{text}"));
        Ok(given)
    }

    /// Returns the flag or variable that has set an argument; `None` for a default.
    pub fn origin(&self, argument: &str) -> Option<String> {
        // A switch whose variable says "off" has the same value as by default.
        if matches!(self.matches.try_get_one::<bool>(argument), Ok(Some(false))) {
            return None;
        }
        let command = NodeArguments::augment_args(Command::new("cloud-node"));
        let known = command.get_arguments().find(|known| known.get_id() == argument)?;
        match self.matches.value_source(argument)? {
            ValueSource::CommandLine => Some(format!("--{}", known.get_long()?)),
            ValueSource::EnvVariable => Some(known.get_env()?.to_string_lossy().into_owned()),
            _ => None,
        }
    }
}
