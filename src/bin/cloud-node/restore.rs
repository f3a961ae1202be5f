//! `cloud-node restore` and `cloud-node rescue`: recover a cluster that has lost a majority of its disks.
//!
//! `restore` reads a backup, and `rescue` reads the data of a surviving node. Both check that no former member is still
//! running, make one node the only member, and print the commands that add the other nodes again.
//!
//! A bundle is one node's secrets directory from `cloud-node init`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::cli::{ShellSyntax, print_warning};
use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, SecretDirectory, is_bundle};
use image_cloud_base::config::{ClusterConfig, JoinStage, JoinedNode};
use image_cloud_base::terminal::one_line;
use image_cloud_client::api::RunningNode;
use image_cloud_client::selection::SelectedCluster;
use image_cloud_client::{ClientCredentials, ClientSettings, Cluster, NodeAddress};
use image_cloud_node::offline::NodeError;
use image_cloud_node::offline::restore::{DisasterRecoveryPlan, check_backup, restore_images_only};
use image_cloud_node::offline::restore_error::DisasterRecoveryError;
use image_cloud_node::offline::restore_images::{BackupImageReport, ImageRestoreOptions};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::MemberAddresses;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::local_cluster::ClusterPathArguments;

const REVIVED_TOKEN_NOTE: &str =
    "The admin token in these secrets is valid. If you had replaced it, run `cloud-node key new-token` again.";

/// Timeout for probing former members. Mistaking a running member for a dead one would cause split brain.
const MEMBER_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node restore cluster.icb 1                  use secrets in data/cluster
  cloud-node restore cluster.icb 1 --secrets kept   use a copy of the secrets
  cloud-node restore cluster.icb --check            only inspect the backup
  cloud-node restore cluster.icb --images-only      recover lost images

Restores everything saved by `client backup` to the given node, which becomes the only member, and prints the \
commands to add the others. The cluster keeps its ID, users and keys. All changes since the backup are rolled back, \
including spent views. The command fails if a former member is still running or the cluster keys are missing.")]
pub struct RestoreBackupArguments {
    /// Backup file, or `-` for stdin
    file: PathBuf,
    /// Target node (must have no existing data)
    #[arg(required_unless_present_any = ["check", "images_only"])]
    node: Option<NodeId>,
    /// Verify the backup and count missing images without restoring it; safe while the cluster is running
    #[arg(long, visible_alias = "dry-run")]
    check: bool,
    /// Restore only the images of a backup; safe while the cluster is running
    #[arg(long, conflicts_with = "node")]
    images_only: bool,
    /// Continue with the intact images if the backup is truncated or has corrupt images
    #[arg(long)]
    skip_damaged: bool,
    /// Cluster secrets: a backup of data/cluster (restored to that location), or the node's bundle from
    /// `cloud-node init` [default: data/cluster]
    #[arg(long, env = "CLOUD_SECRETS", value_name = "DIR")]
    secrets: Option<PathBuf>,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node rescue 3            show what would be recovered
  cloud-node rescue 3 --yes      continue with node 3 as the only member

Use this command when a majority of the nodes have permanently lost their data. If several nodes remain, stop them \
and rescue the one with the most recent log. Every entry in that log is treated as committed. The old data \
directory is renamed and kept. The command fails if another member is still running.")]
pub struct RescueClusterArguments {
    /// Node whose data survived
    node: NodeId,
    /// Apply the changes (default: dry run)
    #[arg(long)]
    yes: bool,
    /// The node's secrets bundle from `cloud-node init`, if any
    #[arg(long, env = "CLOUD_SECRETS", value_name = "DIR")]
    secrets: Option<PathBuf>,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

/// Restores a backup with `node` as the only member. Returns the text to print.
pub fn restore(arguments: &RestoreBackupArguments) -> Result<String, NodeError> {
    let RestoreBackupArguments { file, node, secrets, paths, .. } = arguments;
    // Unlike in `rescue`, `--secrets` may be a copy of data/cluster instead of a bundle.
    let bundle = secrets.as_deref().filter(|directory| is_bundle(directory));
    let mut recovery = ClusterRecoveryContext::new(paths, bundle)?;
    let secrets_directory = secrets.clone().unwrap_or_else(|| recovery.config.secrets_directory());

    let progress = new_progress_bar();
    let show_progress = |done, total| {
        progress.set_length(total);
        progress.set_position(done);
    };
    let mut options = ImageRestoreOptions::default();
    options.skip_damaged = arguments.skip_damaged;
    options.on_progress = &show_progress;

    if arguments.check {
        let (summary, report) = check_backup(file, &recovery.config, &secrets_directory, &options)?;
        return Ok(summary + &report_images(&report, &progress));
    }
    let Some(node) = *node else {
        // Without a node, clap guarantees that `--images-only` was passed.
        let report = restore_images_only(file, &recovery.config, &options)?;
        return Ok(report_images(&report, &progress));
    };

    let joined = reassign_joined_node(&mut recovery.config, &secrets_directory, node)?;
    block_on_runtime(async {
        let mut plan = DisasterRecoveryPlan::from_backup(file, node, &recovery.config, &secrets_directory)?;
        let addresses = recovery.member_addresses(&plan, node);
        ensure_no_member_is_running(&plan, &recovery.config, &secrets_directory).await?;
        plan.check_local_peers(&recovery.config).await?;
        let summary = plan.describe()?;

        let images_line = match plan.restore_images(&options)? {
            Some(report) => report_images(&report, &progress),
            None => String::new(),
        };
        plan.execute().await?;
        if let Some(joined) = joined {
            joined.save(&SecretDirectory::open(&recovery.config.secrets_directory())?)?;
        }
        Ok(format!(
            "{summary}.\n{images_line}All changes since the backup are rolled back: spent views and revoked \
             permissions are restored. Ask each owner to run `client images` on each of their computers, and to repair \
             their albums. Users who registered after the backup must register again with the same \
             name.\n{REVIVED_TOKEN_NOTE}\n{}",
            recovery.next_commands(node, &addresses)
        ))
    })
}

/// Recovers the cluster from the data of `node`, which becomes the only member. Returns the text to print.
pub fn rescue(arguments: &RescueClusterArguments) -> Result<String, NodeError> {
    let RescueClusterArguments { node, yes, secrets, paths } = arguments;
    let recovery = ClusterRecoveryContext::new(paths, secrets.as_deref())?;
    block_on_runtime(async {
        let plan = DisasterRecoveryPlan::from_disk(*node, &recovery.config).await?;
        let addresses = recovery.member_addresses(&plan, *node);
        ensure_no_member_is_running(&plan, &recovery.config, &recovery.config.secrets_directory()).await?;
        plan.check_local_peers(&recovery.config).await?;
        let summary = plan.describe()?;
        if !yes {
            return Err(DisasterRecoveryError::NotConfirmed(summary).into());
        }
        let mut text =
            format!("{summary}.\nData that existed only on the other nodes is lost.\n{REVIVED_TOKEN_NOTE}\n");
        if let Some(old_data) = plan.execute().await? {
            let _ = writeln!(
                text,
                "The old data was kept. Once the cluster is healthy, delete {}",
                one_line(old_data.display())
            );
        }
        Ok(text + &recovery.next_commands(*node, &addresses))
    })
}

type AddressesByNode = BTreeMap<NodeId, MemberAddresses>;

/// The configuration and paths of the cluster being recovered.
struct ClusterRecoveryContext<'a> {
    config: ClusterConfig,
    /// The configuration file, if it is not in a default location and must be passed explicitly.
    config_file: Option<PathBuf>,
    data: Option<&'a Path>,
    /// The node's own secrets directory from `cloud-node init`, if it has one.
    bundle: Option<&'a Path>,
    _lock: DataLock,
}

impl<'a> ClusterRecoveryContext<'a> {
    fn new(paths: &'a ClusterPathArguments, bundle: Option<&'a Path>) -> Result<Self, NodeError> {
        let SelectedCluster { mut config, file } = match bundle {
            Some(bundle) => {
                let config = ClusterConfig::load_for(bundle, paths.config.as_deref())?;
                SelectedCluster { config, file: paths.config.clone() }
            }
            None => paths.select_cluster_for_admin()?,
        };
        let data = paths.data.as_deref();
        if let Some(data) = data {
            config.data = data.to_owned();
        }
        if let Some(bundle) = bundle {
            config.secrets = Some(bundle.to_owned());
        }
        Ok(ClusterRecoveryContext { _lock: DataLock::shared(&config.data)?, config, config_file: file, data, bundle })
    }

    /// Returns each node's configured addresses, falling back to its former ones. The recovered `node` keeps its
    /// address if another node has the same one.
    fn member_addresses(&self, plan: &DisasterRecoveryPlan, node: NodeId) -> AddressesByNode {
        // In order of preference: explicitly configured addresses, former addresses, and the default ones of `node`.
        let mut candidates = Vec::new();
        if self.config.has_explicit_nodes() {
            for configured in &self.config.nodes {
                candidates.push((configured.id, configured.addresses()));
            }
        }
        for (former, addresses) in plan.former_members() {
            candidates.push((former.node, addresses.clone()));
        }
        for configured in &self.config.nodes {
            if configured.id == node {
                candidates.push((node, configured.addresses()));
            }
        }

        // The recovered node chooses first.
        let (own, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|(id, _)| *id == node);
        assign_addresses([own, others].concat())
    }

    /// Returns the follow-up commands: start the recovered `node`, then add the others.
    fn next_commands(&self, node: NodeId, addresses: &AddressesByNode) -> String {
        let location_flags = self.location_flags();
        // In a cluster from `cloud-node create`, the other nodes are added with a join code.
        if JoinedNode::exists(&self.config) {
            return format!(
                "Next:\n  cloud-node {node}{location_flags}\n  cloud-node code{location_flags}\nThen, on each other \
                 server:\n  cloud-node join --start-over\n"
            );
        }

        let others: Vec<NodeId> = addresses.keys().copied().filter(|id| *id != node).collect();
        let mut reset_commands = String::new();
        // Without bundles, the other nodes may have old data on this machine, which must be deleted first.
        for &id in &others {
            if self.bundle.is_none() && self.config.node_directory(id).exists() {
                let _ = writeln!(reset_commands, "  cloud-node reset {id} --yes{location_flags}");
            }
        }
        let reset_note = if reset_commands.is_empty() {
            ""
        } else {
            "`reset` permanently deletes a node's old data. To keep the data, move the node's directory aside instead.\n"
        };
        let mut text = format!("{reset_note}Next:\n{reset_commands}");

        let suggests_up_command = self.can_start_with_up(node, addresses);
        if suggests_up_command {
            text += &self.up_command(addresses);
        } else {
            let no_extra_flags = "";
            text += &self.start_command(node, no_extra_flags, addresses);
        }

        if self.bundle.is_some() && !others.is_empty() {
            text += "Then start the other nodes on their machines, each with an empty data directory (run `cloud-node \
                 reset NODE` with that node's --data and --config options to see what would be lost):\n";
        }
        for id in others {
            let is_started_by_up = suggests_up_command && self.can_start_with_up(id, addresses);
            if !is_started_by_up {
                text += &self.start_command(id, " --join", addresses);
            }
            text += &self.add_member_command(id, &addresses[&id]);
        }
        text
    }

    /// Whether `cloud-node up` can start the node. It passes neither a bundle nor listen addresses to its nodes.
    fn can_start_with_up(&self, id: NodeId, addresses: &AddressesByNode) -> bool {
        self.bundle.is_none() && self.listen_flags(id, addresses).is_empty()
    }

    /// Returns the `cloud-node up` command for the members that it can start. Other configured nodes are left out,
    /// because they could occupy the address of a member.
    fn up_command(&self, addresses: &AddressesByNode) -> String {
        let mut included = Vec::new();
        for node in &self.config.nodes {
            if addresses.contains_key(&node.id) && self.can_start_with_up(node.id, addresses) {
                included.push(node.id.to_string());
            }
        }
        let includes_all = included.len() == self.config.nodes.len();
        let nodes_flag = if includes_all { String::new() } else { format!(" --nodes {}", included.join(",")) };
        format!("  cloud-node up --detach{nodes_flag}{}\n", self.location_flags())
    }

    fn start_command(&self, id: NodeId, extra_flags: &str, addresses: &AddressesByNode) -> String {
        let listen_flags = self.listen_flags(id, addresses);
        let location_flags = self.location_flags();
        // `cloud-node init` writes the bundles side by side, as node-1, node-2 and so on.
        let bundle = self.bundle.map(|bundle| bundle.with_file_name(format!("node-{id}")));
        let secrets_flag = path_flag("secrets", bundle.as_deref());
        format!("  cloud-node {id}{extra_flags}{listen_flags}{location_flags}{secrets_flag}\n")
    }

    fn add_member_command(&self, id: NodeId, addresses: &MemberAddresses) -> String {
        let MemberAddresses { http, peer, .. } = addresses;
        let is_default_peer = MemberAddresses::from_http(http).is_some_and(|default| default.peer == *peer);
        let peer_flag = if is_default_peer { String::new() } else { format!(" --peer {peer}") };

        let mut client_flags = path_flag("config", self.config_file.as_deref());
        let has_custom_paths = self.data.is_some() || self.bundle.is_some();
        if has_custom_paths {
            let token_file = self.config.secrets_directory().join(ADMIN_TOKEN_FILE);
            client_flags += &path_flag("admin-token-file", Some(&token_file));
        }
        format!("  client members add {id} {http}{peer_flag}{client_flags}\n")
    }

    /// Returns the flags that set a node's addresses. A node at its configured addresses needs none.
    fn listen_flags(&self, id: NodeId, addresses: &AddressesByNode) -> String {
        let Some(assigned) = addresses.get(&id) else { return String::new() };
        if let Ok(configured) = self.config.node(id)
            && configured.addresses().has_same_addresses(assigned)
        {
            return String::new();
        }
        format!(" --listen {} --peer-listen {}", assigned.http, assigned.peer)
    }

    fn location_flags(&self) -> String {
        path_flag("config", self.config_file.as_deref()) + &path_flag("data", self.data)
    }
}

/// Returns " --NAME PATH", or an empty string if there is no path.
fn path_flag(name: &str, path: Option<&Path>) -> String {
    match path {
        Some(path) => format!(" --{name} {}", ShellSyntax::NATIVE.quote(&one_line(path.display()))),
        None => String::new(),
    }
}

/// Gives each node the first of its candidate addresses that no earlier node has. A node without one is left out: its
/// machine has been taken over by another node.
fn assign_addresses(candidates: Vec<(NodeId, MemberAddresses)>) -> AddressesByNode {
    let mut assigned = AddressesByNode::new();
    for (node, addresses) in candidates {
        let is_taken = assigned.values().any(|taken| taken.overlaps(&addresses));
        if !is_taken {
            assigned.entry(node).or_insert(addresses);
        }
    }
    assigned
}

/// Returns a bar that counts bytes. `indicatif` hides it if stderr is not a terminal.
fn new_progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {eta} left");
    let progress = ProgressBar::no_length().with_style(style.unwrap_or(ProgressStyle::default_bar()));
    progress.with_finish(ProgressFinish::AndClear)
}

/// Clears the progress bar, prints the report's warnings, and returns its line for stdout.
fn report_images(images: &BackupImageReport, progress: &ProgressBar) -> String {
    progress.finish_and_clear();
    for warning in images.warnings() {
        print_warning(warning);
    }
    format!("{images}.\n")
}

/// Loads the record that `cloud-node create` and `join` save with the secrets. Other clusters have no such record.
fn load_joined_node(config: &ClusterConfig, secrets: &Path) -> Result<Option<JoinedNode>, NodeError> {
    let config = ClusterConfig { secrets: Some(secrets.to_owned()), ..config.clone() };
    Ok(JoinedNode::load(&config)?)
}

/// For a cluster from `cloud-node create`, makes `node` the only node in its record and in `config`. The caller saves
/// the returned record. The old address can stay, because the node moves to this computer's address when it starts.
fn reassign_joined_node(
    config: &mut ClusterConfig,
    secrets: &Path,
    node: NodeId,
) -> Result<Option<JoinedNode>, NodeError> {
    let Some(mut joined) = load_joined_node(config, secrets)? else { return Ok(None) };
    joined.stage = JoinStage::Done;
    joined.preferred.id = node;
    joined.nodes = vec![joined.preferred.clone()];
    config.nodes.clone_from(&joined.nodes);
    Ok(Some(joined))
}

fn block_on_runtime<T>(work: impl Future<Output = Result<T, NodeError>>) -> Result<T, NodeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| NodeError::System(error.to_string()))?.block_on(work)
}

/// Guards against split brain by failing if a former member is still running. Probes each member's old address and, in
/// case it has moved, the configured addresses. `secrets` is the directory with the credentials for the probes.
async fn ensure_no_member_is_running(
    plan: &DisasterRecoveryPlan,
    config: &ClusterConfig,
    secrets: &Path,
) -> Result<(), NodeError> {
    let mut urls = BTreeSet::new();
    urls.extend(plan.former_members().values().map(|former| config.http.url(&former.http)));
    urls.extend(config.nodes.iter().map(|node| config.http.url(&node.http)));
    if let Some(joined) = load_joined_node(config, secrets)? {
        urls.extend(joined.nodes.iter().map(|node| config.http.url(&node.http)));
    }

    let nodes = urls.into_iter().map(|url| NodeAddress { node: None, url }).collect();
    let mut settings = ClientSettings::new(nodes, rand::random());
    let credentials_config = ClusterConfig { secrets: Some(secrets.to_owned()), ..ClusterConfig::default() };
    let token_override = None;
    let ca_override = None;
    settings.credentials = ClientCredentials::load(&credentials_config, token_override, ca_override)?;
    settings.query_timeout = MEMBER_PROBE_TIMEOUT;

    let members = plan.former_members().keys().copied().collect();
    let cluster = Cluster::new(settings).map_err(|error| NodeError::System(error.to_string()))?;
    let running = cluster.find_running_nodes(plan.cluster(), &members).await;
    if running.is_empty() {
        return Ok(());
    }
    let nodes = running.iter().map(describe_running_node).collect::<Vec<_>>().join(", ");
    Err(DisasterRecoveryError::Lives { nodes }.into())
}

fn describe_running_node(running: &RunningNode) -> String {
    let subject = match running.node {
        Some(node) => format!("node {node}"),
        None => "a node".to_owned(),
    };
    format!("{subject} is running at {}", running.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_nodes_get_the_same_address() {
        let at = |port: u16| MemberAddresses::from_http(&format!("127.0.0.1:{port}").parse().unwrap()).unwrap();
        // Node 3 is still configured, but node 4 has taken over its address. Node 2 has moved.
        let configured = [(1, 8001), (2, 8012), (3, 8003)];
        let former = [(1, 8001), (2, 8002), (4, 8003), (5, 8005)];
        let candidates = configured.into_iter().chain(former).map(|(node, port)| (NodeId(node), at(port))).collect();
        let assigned: Vec<_> =
            assign_addresses(candidates).into_iter().map(|(node, addresses)| (node.0, addresses.http.port())).collect();
        assert_eq!(assigned, [(1, 8001), (2, 8012), (3, 8003), (5, 8005)]);
    }

    #[test]
    fn next_commands_add_each_other_node_at_its_own_addresses() {
        let root = tempfile::tempdir().unwrap();
        let config = ClusterConfig { data: root.path().to_owned(), ..ClusterConfig::default() };
        for id in [2, 3] {
            std::fs::create_dir(config.node_directory(NodeId(id))).unwrap();
        }
        let mut addresses: AddressesByNode = config.nodes.iter().map(|node| (node.id, node.addresses())).collect();
        addresses.get_mut(&NodeId(3)).unwrap().peer = "127.0.0.1:7003".parse().unwrap();
        let lock = DataLock::shared(root.path()).unwrap();
        let recovery = ClusterRecoveryContext { config, config_file: None, data: None, bundle: None, _lock: lock };
        let expected = "Next:
  cloud-node reset 3 --yes
  cloud-node up --detach --nodes 1,2
  client members add 1 127.0.0.1:8001
  cloud-node 3 --join --listen 127.0.0.1:8003 --peer-listen 127.0.0.1:7003
  client members add 3 127.0.0.1:8003 --peer 127.0.0.1:7003
";
        let text = recovery.next_commands(NodeId(2), &addresses);
        assert!(text.ends_with(expected), "{text}");
    }
}
