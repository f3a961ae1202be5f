//! `client shutdown` and `client restart`: put a node on standby and bring it back.

use image_cloud_base::diagnostic;
use image_cloud_client::api::{NodeRestartOutcome, RemainingVoters};
use image_cloud_client::{ClientError, NodeRequestError, SimulatedFailureTarget};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::pluralize;
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::notify;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client shutdown 2
  client shutdown coordinator        another node takes over
  client restart 2                   bring node 2 back

The node transfers leadership if it is the coordinator, finishes its jobs and goes on standby: its process keeps \
running but does not participate in the cluster. To stop the process, run `cloud-node down 2`.")]
pub struct ShutdownArguments {
    /// Node ID, or `coordinator`
    #[arg(value_name = "NODE")]
    pub node: SimulatedFailureTarget,
    /// Proceed even if the cluster loses quorum and can no longer accept writes
    #[arg(short, long)]
    pub yes: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client restart 2                   after `client shutdown 2`

The node catches up with the cluster and then becomes Active. To restart the process itself, run `cloud-node restart \
2`.")]
pub struct RestartArguments {
    /// Node ID
    #[arg(value_name = "NODE")]
    pub node: SimulatedFailureTarget,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn shutdown(arguments: &ShutdownArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let node = cluster.resolve_target(arguments.node).await?;
    let remaining_voters = cluster.remaining_voters(node).await?;
    let expects_quorum = remaining_voters.has_quorum();
    if !expects_quorum && !arguments.yes {
        confirm_loss_of_quorum(node, &remaining_voters).await?;
    }
    cluster.shut_down(node).await.map_err(|error| explain_connection_error(error, node))?;

    // Two concurrent shutdowns can each pass the check above, and break quorum together. In that case, undo this one.
    // A user who passed `--yes` or confirmed the prompt has accepted a loss of quorum.
    let must_keep_quorum = expects_quorum && !arguments.yes;
    if must_keep_quorum && cluster.has_lost_quorum_since(&remaining_voters).await {
        cluster.restart(node).await.map_err(CommandError::from_node_command)?;
        let text = format!(
            "node {node} was reactivated: another node was shut down concurrently, and losing both would break \
             quorum; hint: pass --yes to shut it down anyway"
        );
        return Err(CommandError::new(CliExitCode::Failure, text));
    }
    // Without a quorum there is no coordinator, even if a node briefly still reports itself as one.
    let coordinator = if expects_quorum { cluster.wait_for_new_coordinator(node).await.ok() } else { None };
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&json!({ "node": node, "stands_by": true, "coordinator": coordinator }))?);
    }
    let coordinator_status = match coordinator {
        Some(coordinator) => format!("node {} is the coordinator in term {}", coordinator.node, coordinator.term),
        None => "there is no coordinator, so writes are unavailable".to_owned(),
    };
    notify(format!(
        "node {node} is on standby; {coordinator_status}; hint: run `client restart {node}` to bring it back"
    ));
    Ok(())
}

pub async fn restart(arguments: &RestartArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let node = cluster.resolve_target(arguments.node).await?;
    let NodeRestartOutcome { stood_by: was_on_standby, has_caught_up } =
        cluster.restart(node).await.map_err(|error| explain_connection_error(error, node))?;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&json!({ "node": node, "stood_by": was_on_standby }))?);
    }
    let status = if !was_on_standby {
        "is already Active; nothing to do"
    } else if has_caught_up {
        "has caught up and is Active"
    } else {
        "has rejoined and will catch up once there is a quorum"
    };
    diagnostic!("node {node} {status}");
    Ok(())
}

fn explain_connection_error(error: ClientError, node: NodeId) -> CommandError {
    match &error {
        ClientError::Exchange { source: NodeRequestError::Connection(_), .. } => {
            let text =
                format!("node {node} is not running; hint: start it with `cloud-node up` or `cloud-node {node}`");
            CommandError::new(CliExitCode::Unavailable, text)
        }
        _ => CommandError::from_node_command(error),
    }
}

/// Prompts for confirmation before a shutdown that would break quorum.
async fn confirm_loss_of_quorum(node: NodeId, remaining_voters: &RemainingVoters) -> Result<(), CommandError> {
    let nodes = pluralize(remaining_voters.taking_part.len() as u64, "node", "nodes");
    let consequence = format!(
        "shutting down node {node} leaves {nodes} active, but elections and writes require {}",
        remaining_voters.majority
    );
    confirm::confirm(&consequence, "Shut it down anyway?").await
}
