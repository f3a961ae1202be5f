//! Merges a node's command-line arguments with its environment variables. `NODE_ID` and related variables apply only if
//! the command line does not specify a node.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};
use image_cloud_base::cli::exit_with_parser_message;
use image_cloud_base::config::ConfigError;
use image_cloud_base::config::env::{EnvOverrides, LOG_LEVEL, NODE_ID, PEERS_JSON, PORT};
use image_cloud_base::id::NodeId;
use image_cloud_node::daemon::is_rust_log_set;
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
    if has_no_args && EnvOverrides::new(env_var).is_none() && env_var(PEERS_JSON).is_some_and(|peers| !peers.is_empty())
    {
        let text =
            format!("{PEERS_JSON} is set but {NODE_ID} is not\nhint: set it to this node's ID, e.g. {NODE_ID}=1");
        exit_with_parser_message(&command.error(ErrorKind::MissingRequiredArgument, text));
    }
    command.mut_arg("node", |node| node.required(EnvOverrides::new(env_var).is_none()))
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
        let mut args = ArgsWithEnv {
            node: arguments.node,
            arguments: arguments.clone(),
            variables: None,
            matches: matches.clone(),
        };
        let mut ignored = Vec::new();
        match (EnvOverrides::new(env_var), args.node) {
            (Some(variables), Some(node)) => {
                ignored.push(format!("ignoring {variables}: the command line specifies node {node}"));
            }
            (Some(mut variables), None) => {
                if is_rust_log_set()
                    && let Some(level) = variables.remove(LOG_LEVEL)
                {
                    ignored.push(format!("ignoring {LOG_LEVEL}={level}: RUST_LOG is set"));
                }
                if let (Some(listen), Some(origin)) = (&args.arguments.listen, args.origin("listen"))
                    && let Some(port) = variables.remove(PORT)
                    && port.trim() != listen.port().to_string()
                {
                    ignored.push(format!("ignoring {PORT}={port}: {origin} specifies {listen}"));
                }
                args.node = Some(variables.node()?);
                args.variables = Some(variables);
            }
            (None, _) => {}
        }
        init_logging(args.variables.as_ref().map_or(Ok(None), EnvOverrides::log_level)?);
        ignored.iter().for_each(|text| log::warn!("{text}"));
        Ok(args)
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
