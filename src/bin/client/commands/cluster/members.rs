//! `client members`: lists cluster members and changes the membership online.

use std::time::Duration;

use comfy_table::Table;
use image_cloud_base::{diagnostic, time};
use image_cloud_client::{Cluster, MEMBERSHIP_CHANGE_TIMEOUT};
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::{
    MAX_CATCH_UP_TIMEOUT_MS, MemberList, MemberRole, MemberStatus, MembershipChangeKind, MembershipChangeRequest,
};
use image_cloud_protocol::units::parse::parse_duration;

use super::member_images::{ensure_other_copies, wait_until_copied};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, json_line, new_table, print_line, print_table};
use crate::support::report::{notify, warn};

/// How often the progress of a new member is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

// The columns that a narrow terminal may hide.
const INCARNATION_COLUMN: usize = 1;
const PEER_ADDRESS_COLUMN: usize = 4;
const SINCE_COLUMN: usize = 5;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client members                                  list the members
  cloud-node 4 --listen 127.0.0.1:8004 --join     start a new node
  client members add 4 127.0.0.1:8004             add it to the cluster
  cloud-node 2 --listen 127.0.0.1:8012 --data DIR --join
  client members replace 2 127.0.0.1:8012         replace the old node 2
  client members remove 2

A new member joins as a learner and is promoted to voter once it has caught up with the log. The cluster stays \
available throughout. A replaced or removed node is notified and exits with code 5. Membership changes require the \
admin token.

Before a node is replaced or removed, another member must have a copy of every shared image. `replace` then waits \
until the new node has copied them all.

Exit codes: 1 if the change is not allowed right now (the reason is printed), 3 if the node does not exist, 4 if \
there is no quorum.")]
pub struct MembersArguments {
    #[command(subcommand)]
    pub change: Option<MembersSubcommand>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, global = true)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum MembersSubcommand {
    /// Add a member to the cluster
    Add(NewMemberArguments),
    /// Replace a running or failed node with a new disk or machine, or update the address of a node that moved with its
    /// disk
    Replace {
        #[command(flatten)]
        member: NewMemberArguments,
        /// Do not wait for copies of the images; any that only the old node stores are lost
        #[arg(long)]
        force: bool,
    },
    /// Remove a member from the cluster
    Remove {
        /// Node ID
        #[arg(value_name = "NODE")]
        node: NodeId,
        /// Maximum time to wait while the other members make no progress copying images
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_wait)]
        wait: Duration,
        /// Do not wait for copies of the images; any that only this node stores are lost
        #[arg(long)]
        force: bool,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct NewMemberArguments {
    /// Node ID
    #[arg(value_name = "NODE")]
    pub node: NodeId,
    /// Address for client traffic
    #[arg(value_name = "HOST:PORT")]
    pub address: HostAndPort,
    /// Address for peer traffic [default: same host, port + 1000]
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Option<HostAndPort>,
    /// Maximum time to wait for the node to catch up on the log (on timeout, it remains a learner), or while copying
    /// images makes no progress
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_wait)]
    pub wait: Duration,
}

/// Parses `--wait`. The leader accepts at most one hour.
fn parse_wait(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    let max_wait = Duration::from_millis(MAX_CATCH_UP_TIMEOUT_MS);
    if time <= max_wait { Ok(time) } else { Err(format!("the maximum wait is 1h, got {text}")) }
}

pub async fn run(arguments: &MembersArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let Some(command) = &arguments.change else {
        let members = target.open()?.members().await?;
        return print_members(&members, arguments.output);
    };
    let request = build_request(command);
    let catch_up_timeout = Duration::from_millis(request.wait_ms.unwrap_or_default());
    // Leader discovery and the change itself may each take `MEMBERSHIP_CHANGE_TIMEOUT`.
    let cluster = target.open_with_default_timeout(catch_up_timeout + 2 * MEMBERSHIP_CHANGE_TIMEOUT)?;
    let before = cluster.members().await?;

    // Without `--force`, a node may leave only when it does not hold the last copy of any image. The cluster
    // checks that too, but does not wait for the copies, and nodes before release 0.9.0 do not check at all.
    match command {
        MembersSubcommand::Replace { member, force: false } => {
            ensure_other_copies(&cluster, member.node, member.wait).await?;
        }
        MembersSubcommand::Remove { node, wait, force: false } => ensure_other_copies(&cluster, *node, *wait).await?,
        _ => {}
    }

    let is_forced = matches!(
        command,
        MembersSubcommand::Replace { force: true, .. } | MembersSubcommand::Remove { force: true, .. }
    );
    let change = async {
        if is_forced {
            cluster.force_change_members_from(&before, &request).await
        } else {
            cluster.change_members_from(&before, &request).await
        }
    };
    // `print_progress` never returns, so it runs until the change has finished.
    let response = tokio::select! {
        response = change => response?,
        never = print_progress(&cluster, request.node) => match never {},
    };
    notify(&response.done);
    for warning in &response.members.warnings {
        warn(warning);
    }
    for warning in leftover_secret_warnings(&before, &response.members) {
        warn(warning);
    }

    if let MembersSubcommand::Replace { member, force: false } = command {
        let url = cluster.url_of(&member.address);
        wait_until_copied(&cluster, member.node, &url, member.wait).await?;
    }
    print_members(&response.members, arguments.output)
}

/// Warns about each machine that has left the cluster, because it keeps its secrets.
fn leftover_secret_warnings(before: &MemberList, after: &MemberList) -> impl Iterator<Item = String> {
    let departed = before.members.iter().filter(move |member| has_machine_left(member, after));
    departed.map(|MemberStatus { node, address, .. }| {
        format!(
            "the computer of the former node {node} at {address} still has the admin token, and replacing the token \
             does not revoke its certificate, the CA key or the cluster key, with which it can impersonate a node; \
             hint: run `cloud-node key new-token` on a remaining server; hint: delete that computer's secrets \
             (data/cluster, or its bundle) only if it runs no other node and the keys have a copy elsewhere, \
             because images cannot be decrypted without the cluster key"
        )
    })
}

/// Whether `old` ran on a remote machine that is no longer in the cluster. An incarnation identifies a node's
/// disk, so a member with the same incarnation is the same machine, even at a new address.
fn has_machine_left(old: &MemberStatus, after: &MemberList) -> bool {
    let is_remote = old.address.parse::<HostAndPort>().is_ok_and(|address| !address.is_loopback());
    let is_same_machine = |new: &MemberStatus| new.incarnation == old.incarnation || host(new) == host(old);
    is_remote && !after.members.iter().any(is_same_machine)
}

fn host(member: &MemberStatus) -> Option<&str> {
    member.address.rsplit_once(':').map(|(host, _port)| host)
}

fn build_request(command: &MembersSubcommand) -> MembershipChangeRequest {
    match command {
        MembersSubcommand::Add(member) => new_member_request(MembershipChangeKind::Add, member),
        MembersSubcommand::Replace { member, .. } => new_member_request(MembershipChangeKind::Replace, member),
        MembersSubcommand::Remove { node, .. } => MembershipChangeRequest {
            change: MembershipChangeKind::Remove,
            node: *node,
            address: None,
            peer_address: None,
            wait_ms: None,
        },
    }
}

fn new_member_request(change: MembershipChangeKind, member: &NewMemberArguments) -> MembershipChangeRequest {
    MembershipChangeRequest {
        change,
        node: member.node,
        address: Some(member.address.clone()),
        peer_address: member.peer.clone(),
        wait_ms: Some(member.wait.as_millis() as u64),
    }
}

/// Periodically prints the new member's replication progress.
async fn print_progress(cluster: &Cluster, node: NodeId) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let Ok(list) = cluster.members().await else { continue };
        let learner = list.members.iter().find(|member| member.node == node && member.role == MemberRole::Learner);
        if let Some(entries) = learner.and_then(|learner| learner.entries) {
            diagnostic!("learner node {node} is catching up: {entries} of {} entries", list.entries);
        }
    }
}

fn print_members(list: &MemberList, format: OutputFormat) -> Result<(), CommandError> {
    if format == OutputFormat::Json {
        return print_line(&json_line(list)?);
    }
    if list.members.is_empty() {
        let text = "the cluster has not formed yet: waiting for all configured nodes to connect to each other";
        return Err(CommandError::new(CliExitCode::Unavailable, text));
    }
    print_table(|_| members_table(list), &[INCARNATION_COLUMN, PEER_ADDRESS_COLUMN, SINCE_COLUMN])?;
    if list.is_changing {
        print_line("a membership change is in progress")?;
    }
    if !list.leads {
        warn(format!("this list was reported by node {}, which is not the leader", list.node));
    }
    Ok(())
}

fn members_table(list: &MemberList) -> Table {
    let mut table = new_table();
    table.set_header(["NODE", "INCARNATION", "ROLE", "ADDRESS", "PEER ADDRESS", "SINCE", "LAST SEEN", "ENTRIES"]);
    for member in &list.members {
        table.add_row(member_row(member, list));
    }
    table
}

/// Formats the time elapsed since `since_ms`, e.g. "5 min ago".
fn format_age(now_ms: u64, since_ms: u64) -> String {
    let seconds = now_ms.saturating_sub(since_ms) / 1000;
    let minutes = seconds / 60;
    let hours = minutes / 60;
    let days = hours / 24;
    if days >= 2 {
        format!("{days} days ago")
    } else if hours >= 2 {
        format!("{hours} h ago")
    } else if minutes >= 2 {
        format!("{minutes} min ago")
    } else {
        format!("{seconds} s ago")
    }
}

fn member_row(member: &MemberStatus, list: &MemberList) -> Vec<String> {
    let is_reporting_node = member.node == list.node;
    // Only the leader reports how many entries a member has.
    let is_reporting_leader = is_reporting_node && member.entries.is_some();
    let last_seen = match member.last_seen_ms {
        Some(milliseconds) => format!("{:.1} s ago", milliseconds as f64 / 1000.0),
        None if is_reporting_leader => "now".to_owned(),
        None => "-".to_owned(),
    };
    vec![
        member.node.to_string(),
        member.incarnation.to_string(),
        member.role.to_string(),
        member.address.clone(),
        member.peer_address.clone(),
        member.since_unix_ms.map_or_else(|| "bootstrap".to_owned(), |since| format_age(time::unix_millis(), since)),
        last_seen,
        member.entries.map_or_else(|| "-".to_owned(), |entries| entries.to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::test_fixtures::table_rows;

    #[test]
    fn leftover_secrets_are_mentioned_only_if_their_machine_leaves() {
        let list = |incarnation, address: &str| MemberList {
            node: NodeId(1),
            leads: true,
            commit: 1,
            entries: 1,
            is_changing: false,
            members: vec![MemberStatus {
                node: NodeId(2),
                incarnation: image_cloud_protocol::id::Incarnation(incarnation),
                role: MemberRole::Voter,
                address: address.to_owned(),
                peer_address: String::new(),
                since_unix_ms: None,
                last_seen_ms: None,
                entries: None,
            }],
            warnings: Vec::new(),
        };
        let before = list(1, "10.0.0.2:8001");
        let changes = [list(2, "10.0.0.4:8001"), list(2, "10.0.0.2:8002"), list(1, "10.0.0.4:8001")];
        assert_eq!(changes.map(|after| leftover_secret_warnings(&before, &after).count()), [1, 0, 0]);
    }

    #[test]
    fn age_uses_largest_fitting_unit() {
        let ages = [5_000, 150_000, 7_200_000, 200_000_000].map(|now| format_age(now, 0));
        assert_eq!(ages, ["5 s ago", "2 min ago", "2 h ago", "2 days ago"]);
        assert_eq!(format_age(0, 5_000), "0 s ago", "clock skew must not underflow");
    }

    #[test]
    fn table_shows_each_members_own_addresses_and_progress() {
        let incarnation = image_cloud_protocol::id::Incarnation(7);
        let member = |node: u16, last_seen_ms, entries| MemberStatus {
            node: NodeId(node),
            incarnation,
            role: MemberRole::Voter,
            address: format!("host:800{node}"),
            peer_address: format!("host:900{node}"),
            since_unix_ms: None,
            last_seen_ms,
            entries: Some(entries),
        };
        let members = vec![member(1, Some(1500), 31), member(2, None, 40), member(3, None, 25)];
        let list = MemberList {
            node: NodeId(2),
            leads: true,
            commit: 30,
            entries: 40,
            is_changing: false,
            members,
            warnings: Vec::new(),
        };
        let expected = [
            "NODE|INCARNATION|ROLE|ADDRESS|PEER ADDRESS|SINCE|LAST SEEN|ENTRIES".to_owned(),
            format!("1|{incarnation}|voter|host:8001|host:9001|bootstrap|1.5 s ago|31"),
            format!("2|{incarnation}|voter|host:8002|host:9002|bootstrap|now|40"),
            format!("3|{incarnation}|voter|host:8003|host:9003|bootstrap|-|25"),
        ];
        assert_eq!(table_rows(&members_table(&list)), expected);
    }
}
