//! `cloud-node restore` and `cloud-node rescue`: recover a cluster that has lost a majority of its disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::cli::print_warning;
use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, SecretDirectory, is_bundle};
use image_cloud_base::config::{ClusterConfig, JoinStage, JoinedNode};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_client::api::RunningNode;
use image_cloud_client::node_runner::SelectedCluster;
use image_cloud_client::{ClientCredentials, ClientError, ClientSettings, Cluster, NodeAddress};
use image_cloud_node::admin::NodeError;
use image_cloud_node::admin::restore::{DisasterRecoveryPlan, check_backup, restore_images_only};
use image_cloud_node::admin::restore_error::DisasterRecoveryError;
use image_cloud_node::admin::restore_images::{BackupImageReport, ImageRestoreOptions};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::local_cluster::ClusterPathArguments;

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
    /// Restore only the images of a backup created with --with-images; safe while the cluster is running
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

/// The configuration and paths of the cluster being recovered.
struct ClusterRecoveryContext<'a> {
    config: ClusterConfig,
    /// The configuration file, if it is not in a default location and must be passed explicitly.
    file: Option<PathBuf>,
    data: Option<&'a Path>,
    bundle: Option<&'a Path>,
    _lock: DataLock,
}

impl<'a> ClusterRecoveryContext<'a> {
    fn new(location: &'a ClusterPathArguments, bundle: Option<&'a Path>) -> Result<Self, NodeError> {
        let SelectedCluster { mut config, file } = match bundle {
            Some(bundle) => {
                let config = ClusterConfig::load_for(bundle, location.config.as_deref())?;
                SelectedCluster { config, file: location.config.clone() }
            }
            None => location.select_cluster_for_admin()?,
        };
        let data = location.data.as_deref();
        config.data = data.map_or(config.data, Path::to_owned);
        config.secrets = bundle.map(Path::to_owned).or(config.secrets);
        Ok(ClusterRecoveryContext { _lock: DataLock::shared(&config.data)?, config, file, data, bundle })
    }

    /// Returns each node's configured addresses, falling back to its former ones. The recovered `node` comes first if
    /// two nodes have the same address.
    fn member_addresses(&self, member: &DisasterRecoveryPlan, node: NodeId) -> BTreeMap<NodeId, MemberAddresses> {
        let configured = || self.config.nodes.iter().map(|node| (node.id, node.addresses()));
        let former = member.former_members().iter().map(|(former, addresses)| (former.node, addresses.clone()));
        let explicit = configured().filter(|_| self.config.has_explicit_nodes());
        let default = configured().filter(|(id, _)| *id == node);
        let mut candidates: Vec<_> = explicit.chain(former).chain(default).collect();
        candidates.sort_by_key(|(id, _)| *id != node);
        assign_addresses(candidates)
    }

    /// Returns the follow-up commands: start this node, then add the others.
    fn next_commands(&self, node: NodeId, addresses: &BTreeMap<NodeId, MemberAddresses>) -> String {
        let flag =
            |name, path: Option<&Path>| path.map_or_else(String::new, |path| format!(" --{name} {}", path.display()));
        let config_flag = flag("config", self.file.as_deref());
        let location_flags = format!("{config_flag}{}", flag("data", self.data));
        let has_custom_paths = self.data.is_some() || self.bundle.is_some();
        let token = has_custom_paths.then(|| self.config.secrets_directory().join(ADMIN_TOKEN_FILE));
        let client_flags = format!("{config_flag}{}", flag("admin-token-file", token.as_deref()));

        if JoinedNode::exists(&self.config) {
            return format!(
                "Next:\n  cloud-node {node}{location_flags}\n  cloud-node code{location_flags}\nThen, on each other \
                 server:\n  cloud-node join --start-over\n"
            );
        }

        // A node at its configured address needs no listen flags.
        let listen_flags = |id: NodeId| match addresses.get(&id) {
            Some(address)
                if !self.config.node(id).is_ok_and(|configured| configured.addresses().has_same_addresses(address)) =>
            {
                format!(" --listen {} --peer-listen {}", address.http, address.peer)
            }
            _ => String::new(),
        };

        let start_command = |id: NodeId, extra_flags: &str| {
            let bundle = self.bundle.map(|bundle| bundle.with_file_name(format!("node-{id}")));
            format!(
                "  cloud-node {id}{extra_flags}{}{location_flags}{}\n",
                listen_flags(id),
                flag("secrets", bundle.as_deref())
            )
        };
        // `cloud-node up` starts the configured nodes on this machine.
        let is_started_by_up =
            |id| self.bundle.is_none() && listen_flags(node).is_empty() && listen_flags(id).is_empty();

        let others = || addresses.iter().filter(|(other, _)| **other != node);
        let mut text = "Next:\n".to_owned();
        for (id, _) in others().filter(|(id, _)| self.bundle.is_none() && self.config.node_directory(**id).exists()) {
            let _ = writeln!(text, "  cloud-node reset {id} --yes{location_flags}");
        }
        text += &if is_started_by_up(node) {
            let configured = || self.config.nodes.iter().map(|configured| configured.id);
            let is_included = |id: &NodeId| addresses.contains_key(id) && is_started_by_up(*id);
            let included: Vec<String> = configured().filter(is_included).map(|id| id.to_string()).collect();
            // Any other configured node could occupy the address of a member.
            let nodes_flag = if included.len() == configured().count() {
                String::new()
            } else {
                format!(" --nodes {}", included.join(","))
            };
            format!("  cloud-node up --detach{nodes_flag}{location_flags}\n")
        } else {
            start_command(node, "")
        };
        if self.bundle.is_some() && others().next().is_some() {
            text += "Then start the other nodes on their machines, each with an empty data directory (run `cloud-node \
                 reset NODE --yes` to clear it):\n";
        }
        for (id, MemberAddresses { http, peer, .. }) in others() {
            if !is_started_by_up(*id) {
                text += &start_command(*id, " --join");
            }
            let is_default_peer = MemberAddresses::from_http(http).is_some_and(|default| default.peer == *peer);
            let peer = if is_default_peer { String::new() } else { format!(" --peer {peer}") };
            let _ = writeln!(text, "  client members add {id} {http}{peer}{client_flags}");
        }
        text
    }
}

/// Gives each node the first of its candidate addresses that no earlier node has. A node without one is left out: its
/// machine has been taken over by another node.
fn assign_addresses(candidates: Vec<(NodeId, MemberAddresses)>) -> BTreeMap<NodeId, MemberAddresses> {
    let mut assigned: BTreeMap<NodeId, MemberAddresses> = BTreeMap::new();
    for (node, addresses) in candidates {
        if !assigned.values().any(|taken| taken.overlaps(&addresses)) {
            assigned.entry(node).or_insert(addresses);
        }
    }
    assigned
}

/// Prints the report's warnings, and returns its line for stdout.
fn report_images(images: &BackupImageReport) -> String {
    for warning in images.warnings() {
        print_warning(warning);
    }
    format!("{images}.\n")
}

/// Restores a backup with `node` as the only member. Returns the text to print.
pub fn restore(arguments: &RestoreBackupArguments) -> Result<String, NodeError> {
    let RestoreBackupArguments { file, node, secrets, paths: place, .. } = arguments;
    let mut recovery = ClusterRecoveryContext::new(place, secrets.as_deref().filter(|secrets| is_bundle(secrets)))?;
    let secrets = secrets.clone().unwrap_or_else(|| recovery.config.secrets_directory());
    // `indicatif` hides the bar if stderr is not a terminal.
    let style = ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {eta} left");
    let progress = ProgressBar::no_length().with_style(style.unwrap_or(ProgressStyle::default_bar()));
    let progress = progress.with_finish(ProgressFinish::AndClear);
    let show_progress = |done, total| {
        progress.set_length(total);
        progress.set_position(done);
    };
    let mut options = ImageRestoreOptions::default();
    options.skip_damaged = arguments.skip_damaged;
    options.on_progress = &show_progress;
    let finish = |images: BackupImageReport| {
        progress.finish_and_clear();
        report_images(&images)
    };
    if arguments.check {
        let (summary, images) = check_backup(file, &recovery.config, &secrets, &options)?;
        return Ok(summary + &finish(images));
    }
    let Some(node) = *node else { return restore_images_only(file, &recovery.config, &options).map(finish) };
    // A cluster from `cloud-node create` remains one. The node moves to this computer's address when it starts.
    let mut joined = JoinedNode::load(&ClusterConfig { secrets: Some(secrets.clone()), ..recovery.config.clone() })?;
    if let Some(joined) = &mut joined {
        (joined.stage, joined.preferred.id) = (JoinStage::Done, node);
        joined.nodes = vec![joined.preferred.clone()];
        recovery.config.nodes.clone_from(&joined.nodes);
    }
    block_on_runtime(async {
        let mut member = DisasterRecoveryPlan::from_backup(file, node, &recovery.config, &secrets)?;
        let addresses = recovery.member_addresses(&member, node);
        ensure_no_member_is_running(&member, &recovery.config, &secrets).await?;
        member.check_local_peers(&recovery.config).await?;
        let summary = member.describe()?;
        let images = member.restore_images(&options)?.map(finish).unwrap_or_default();
        member.execute().await?;
        if let Some(joined) = joined {
            joined.save(&SecretDirectory::open(&recovery.config.secrets_directory())?)?;
        }
        Ok(format!(
            "{summary}.\n{images}All changes since the backup are rolled back: spent views and revoked permissions are \
             restored. Users who registered after the backup must register again with the same name.\n{}",
            recovery.next_commands(node, &addresses)
        ))
    })
}

/// Recovers the cluster from the data of `node`, which becomes the only member. Returns the text to print.
pub fn rescue(arguments: &RescueClusterArguments) -> Result<String, NodeError> {
    let RescueClusterArguments { node, yes, secrets, paths: place } = arguments;
    let recovery = ClusterRecoveryContext::new(place, secrets.as_deref())?;
    block_on_runtime(async {
        let member = DisasterRecoveryPlan::from_disk(*node, &recovery.config).await?;
        let addresses = recovery.member_addresses(&member, *node);
        ensure_no_member_is_running(&member, &recovery.config, &recovery.config.secrets_directory()).await?;
        member.check_local_peers(&recovery.config).await?;
        let summary = member.describe()?;
        if !yes {
            return Err(DisasterRecoveryError::NotConfirmed(summary).into());
        }
        let mut text = format!("{summary}.\nData that existed only on the other nodes is lost.\n");
        if let Some(old_data) = member.execute().await? {
            let _ = writeln!(text, "The old data was kept. Once the cluster is healthy, delete {}", old_data.display());
        }
        Ok(text + &recovery.next_commands(*node, &addresses))
    })
}

fn block_on_runtime<T>(work: impl Future<Output = Result<T, NodeError>>) -> Result<T, NodeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| NodeError::System(error.to_string()))?.block_on(work)
}

/// Guards against split brain by failing if a former member is still running. Probes each member's old address and, in
/// case it has moved, the configured addresses. `secrets` is the directory with the credentials for the probes.
async fn ensure_no_member_is_running(
    member: &DisasterRecoveryPlan,
    config: &ClusterConfig,
    secrets: &Path,
) -> Result<(), NodeError> {
    let system_error = |error: ClientError| NodeError::System(error.to_string());
    let former = member.former_members().values().map(|address| &address.http);
    let last_known = JoinedNode::load(&ClusterConfig { secrets: Some(secrets.to_owned()), ..config.clone() })?;
    let known = config.nodes.iter().chain(last_known.iter().flat_map(|joined| &joined.nodes));
    let addresses = former.chain(known.map(|node| &node.http));
    let urls: BTreeSet<String> = addresses.map(|address| config.http.url(address)).collect();
    let nodes = urls.into_iter().map(|url| NodeAddress { node: None, url }).collect();
    let mut settings = ClientSettings::new(nodes, rand::random());
    let credentials_config = ClusterConfig { secrets: Some(secrets.to_owned()), ..ClusterConfig::default() };
    settings.credentials = ClientCredentials::load(&credentials_config, None, None)?;
    settings.query_timeout = MEMBER_PROBE_TIMEOUT;
    let members = member.former_members().keys().copied().collect();
    let running = Cluster::new(settings).map_err(system_error)?.find_running_nodes(member.cluster(), &members).await;
    if running.is_empty() {
        return Ok(());
    }
    let describe = |RunningNode { address, node }: RunningNode| {
        let subject = node.map_or_else(|| "a node".to_owned(), |node| format!("node {node}"));
        format!("{subject} is running at {address}")
    };
    let nodes = running.into_iter().map(describe).collect::<Vec<_>>().join(", ");
    Err(DisasterRecoveryError::Lives { nodes }.into())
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
}
