//! `cloud-node create`, `join` and `code`: set up a cluster on several computers.
//!
//! `create` starts the first node and prints a join code, a secret with which `join` adds a node on another computer.
//! Both commands first prepare the node's files. The node then runs as usual, while [`finish_in_background`] completes
//! its setup. `code` replaces or revokes the join code.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_admin::joining;
use image_cloud_admin::joining::read_code::read_code;
use image_cloud_admin::joining::{ExistingData, JoinError, NodeLocation};
use image_cloud_base::cli::{fit_terminal, print_error};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, JoinStage, JoinedNode};
use image_cloud_base::output::{flush_queues, write_diagnostic, write_result};
use image_cloud_base::platform::console::{STDERR_PATH, is_stdout};
use image_cloud_base::platform::net::is_local;
use image_cloud_base::terminal::{StandardStream, one_line};
use image_cloud_base::{diagnostic, exit_code};
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_node::offline::NodeError;
use image_cloud_node::offline::start_over::StoppedCluster;
use image_cloud_node::transport::lan_addresses::plausible_addresses;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::join::PastedCode;
use image_cloud_protocol::units::format::{format_duration, pluralize};
use image_cloud_protocol::units::parse::parse_duration;

use crate::local_cluster::ClusterPathArguments;

const DEFAULT_CODE_TTL: Duration = Duration::from_hours(1);

#[derive(Clone, Debug, clap::Args)]
pub struct NewNodeArguments {
    /// Use only this IP address [default: the one at which the other computers reach this one]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Port for clients; other nodes use this port + 1000 [default: 8001, or the next free port]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=63_535))]
    port: Option<u16>,
    /// Move the data of another cluster or a removed node to a subdirectory of the data directory; nothing is deleted
    #[arg(long)]
    start_over: bool,
    #[command(flatten)]
    pub paths: ClusterPathArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node join                prompt for the join code, and run the next node
  cloud-node join --replace 1    take the place of node 1, which is lost

An interrupted join can be repeated. Later, start the node with `cloud-node N`.")]
pub struct JoinArguments {
    /// File (readable only by you) containing the join code, or - for stdin [default: prompt, or read piped input]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Take the place of this node, whose computer or data is permanently lost
    #[arg(long, value_name = "NODE")]
    replace: Option<NodeId>,
    #[command(flatten)]
    pub node: NewNodeArguments,
}

#[derive(Clone, Debug, clap::Args)]
pub struct CodeArguments {
    /// How long the code is valid, at most 7d [default: 1h]
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Revoke the current code without creating a new one
    #[arg(long, conflicts_with = "ttl")]
    revoke: bool,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

impl NewNodeArguments {
    fn location(&self) -> Result<NodeLocation, JoinError> {
        let offline_message =
            "this computer has no IPv4 address; hint: connect it to a network, or pass its IPv6 address with --address";
        let host = self
            .address
            .or_else(|| plausible_addresses().first().copied())
            .ok_or_else(|| JoinError::Network(offline_message.to_owned()))?;
        Ok(NodeLocation { host, is_explicit: self.address.is_some(), port: self.port })
    }

    /// Locks the data directory. If it holds a previous cluster, that data may be moved aside, provided that the user
    /// passed `--start-over` or that no other computer depends on it.
    fn lock_data<'a>(&self, config: &'a ClusterConfig) -> Result<ExistingData<'a>, JoinError> {
        let usage_error = |error: NodeError| JoinError::Usage(error.to_string());
        // Without `--start-over`, a failure to lock is reported later, so that any usage error is reported first.
        let mut previous = match StoppedCluster::open(config) {
            Ok(previous) => previous,
            Err(error) if self.start_over => return Err(usage_error(error)),
            Err(error) => return Ok(ExistingData::unavailable(error.to_string())),
        };
        let has_data = !previous.is_empty();
        let can_move = has_data && (self.start_over || !previous.may_be_needed());
        let members = previous.members();
        let move_aside = move || {
            let path = one_line(previous.move_aside().map_err(usage_error)?.display());
            diagnostic!(
                "note: moved the previous cluster to {path}\nhint: to use it again later, set CLOUD_DATA to that directory"
            );
            Ok(())
        };
        Ok(ExistingData::locked(members, can_move, move_aside))
    }
}

fn block_on<T>(task: impl Future<Output = Result<T, JoinError>>) -> Result<T, JoinError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(LocalClusterError::from)?;
    runtime.block_on(task)
}

/// Prepares the first node, and returns its ID.
pub fn create(arguments: &NewNodeArguments) -> Result<NodeId, JoinError> {
    let config = arguments.paths.select_cluster()?.config;
    let node = joining::prepare_first_node(&config, arguments.location()?, arguments.lock_data(&config)?)?;
    // A node whose setup is already done was created by an earlier run.
    if node.stage == JoinStage::Done {
        let scope = if arguments.address.is_some() { "only that address" } else { "any of this computer's addresses" };
        diagnostic!("note: continuing the existing cluster, on {scope}\nhint: for a new cluster, add --start-over");
    }
    Ok(node.id())
}

/// Prepares an additional node, and returns its ID and the hosts at which it should look for the other members.
///
/// A node that has joined before may know only outdated addresses, so it gets the remote hosts in the join code. For a
/// new node, the list is empty.
pub fn join(arguments: &JoinArguments) -> Result<(NodeId, Vec<IpAddr>), JoinError> {
    let config = arguments.node.paths.select_cluster()?.config;
    block_on(async {
        let pasted = read_code(arguments.file.as_deref(), |prompt| write_diagnostic(prompt)).await?;
        let PastedCode::Join(code) = pasted else {
            let text = "this is a user's invitation code; hint: run `cloud-node code` on a server for a join code";
            return Err(JoinError::Usage(text.to_owned()));
        };
        let remote_hosts: Vec<IpAddr> = code
            .nodes
            .iter()
            .filter_map(|node| Some(node.to_socket_addr()?.ip()))
            .filter(|host| !is_local(*host))
            .collect();

        let has_joined_before = JoinedNode::exists(&config);
        let location = arguments.node.location()?;
        let existing_data = arguments.node.lock_data(&config)?;
        let node = joining::prepare_node(&config, &code, location, arguments.replace, existing_data).await?;
        if arguments.node.start_over && node.stage == JoinStage::Done {
            diagnostic!(
                "note: continuing as node {}, because the cluster has not confirmed its removal\nhint: if it was removed, \
                 repeat this command with a new join code",
                node.id()
            );
        }
        let member_hosts = if has_joined_before { remote_hosts } else { Vec::new() };
        Ok((node.id(), member_hosts))
    })
}

pub fn code(arguments: &CodeArguments) -> Result<(), JoinError> {
    let selected = arguments.paths.select_cluster()?;
    if arguments.revoke {
        block_on(joining::revoke_code(&selected))?;
        diagnostic!("the join code is revoked; computers that have already joined keep their access");
        return Ok(());
    }
    block_on(print_new_code(&selected, arguments.ttl.unwrap_or(DEFAULT_CODE_TTL)))
}

async fn print_new_code(selected: &SelectedCluster, ttl: Duration) -> Result<(), JoinError> {
    let code = joining::create_code(selected, ttl).await?;
    let instructions = format!(
        "\nRun `cloud-node join` on each other server, and `client join` on each computer that sends load.\nPaste this \
         code there. It is valid for {}, and replaces any earlier code.\nWhoever has it has full control of the \
         cluster; invite photo recipients with `client invite NAME`.\n\n",
        format_duration(ttl)
    );
    write_diagnostic(fit_terminal(&instructions));
    // Diagnostics may be queued. Flush them, so that the instructions appear before the code.
    flush_queues();
    write_result(format!("{code}\n").as_bytes())
        .map_err(|error| LocalClusterError::from(std::io::Error::other(error)).into())
}

/// Completes the setup of a node while it runs, and then prints the next steps, with a join code if `prints_code`.
pub fn finish_in_background(selected: SelectedCluster, joined: &JoinedNode, prints_code: bool) {
    let id = joined.id();
    let node = joined.current().clone();
    let finish = async move {
        let warn = |reason: &str| log::warn!("node {id}: not a member yet, still trying: {reason}");
        let member_count = joining::finish_joining(&selected, warn).await?;
        diagnostic!("{}", next_steps(id, &node, member_count));
        // The first node of a cluster shows how to add the others.
        if member_count == 1 {
            let hint = "run `cloud-node code` in this directory for a join code";
            if prints_code && !is_stdout_logged() {
                if let Err(error) = print_new_code(&selected, DEFAULT_CODE_TTL).await {
                    print_error(format!("{error}; hint: {hint}"));
                }
            } else {
                diagnostic!("To add computers, {hint}.");
            }
        }
        Ok(())
    };

    std::thread::spawn(move || {
        if let Err(error) = block_on(finish) {
            print_error(&error);
            flush_queues();
            // The node is not a member, so it needs no graceful shutdown.
            let exit_code = if error.is_usage_error() { exit_code::USAGE } else { exit_code::FAILURE };
            std::process::exit(exit_code.into());
        }
    });
}

fn next_steps(id: NodeId, node: &ConfiguredNode, member_count: usize) -> String {
    let next = match member_count {
        2 => "\nTwo nodes tolerate no failure, so run `cloud-node join` on a third computer.",
        3.. => "\nRun `client status` here, or `client join` on another computer.",
        _ => "",
    };
    format!(
        "\nNode {id} is a voter, and the cluster has {}.\nAllow incoming TCP ports {} and {} in this computer's \
         firewall.\nTo start this node again, run `cloud-node {id}` in this directory.{next}",
        pluralize(member_count as u64, "node", "nodes"),
        node.http.port(),
        node.peer_address().port()
    )
}

/// Whether stdout is redirected to the same place as the log on stderr. The secret join code must not end up there.
fn is_stdout_logged() -> bool {
    !StandardStream::Stdout.is_terminal() && is_stdout(Path::new(STDERR_PATH))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse;

    #[test]
    fn address_and_port_fix_the_location() {
        let (arguments, _) = parse::<NewNodeArguments>(&["--address", "127.0.0.2", "--port", "21103"]);
        let location = arguments.location().unwrap();
        assert_eq!((location.host, location.port), (IpAddr::from([127, 0, 0, 2]), Some(21103)));
        assert!(location.is_explicit);
    }

    #[test]
    fn next_steps_name_the_node_and_both_of_its_ports() {
        let steps = |member_count| next_steps(NodeId(4), &ConfiguredNode::localhost(4), member_count);
        for expected in ["Node 4 is", "has 2 nodes", "ports 8004 and 9004", "`cloud-node 4`", "a third computer"] {
            assert!(steps(2).contains(expected), "{expected}");
        }
        assert!(steps(3).contains("`client status`"));
    }
}
