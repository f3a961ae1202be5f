//! Keeps the configuration of the nodes from `cloud-node up -n` in step with the user's own file.

use image_cloud_admin::node_runner::SettingsMerge;
use image_cloud_admin::node_runner::control_socket::{compare_build, with_suspension_warning};
use image_cloud_base::cli::print_warning;
use image_cloud_base::diagnostic;
use image_cloud_base::terminal::one_line;
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_protocol::units::format::format_list;
use tokio::runtime;

use crate::local_cluster::ClusterPathArguments;

/// Copies the user's edits to the generated configuration, if the nodes read one.
pub fn apply_edits(paths: &ClusterPathArguments) -> Result<(), LocalClusterError> {
    let Some(mut merge) = load_merge(paths)? else { return Ok(()) };
    let keys = merge.apply()?;
    if !keys.is_empty() {
        let own = one_line(merge.own_file.display());
        let generated = one_line(merge.generated_file.display());
        diagnostic!("note: copied {} from {own} to {generated}", format_list(keys));
    }
    Ok(())
}

/// Warns if the nodes use other values than those in the user's file.
pub fn warn_about_overrides(paths: &ClusterPathArguments) {
    let Ok(Some(merge)) = load_merge(paths) else { return };
    let keys = merge.overridden_settings();
    if keys.is_empty() {
        return;
    }
    let generated = merge.generated_file.display();
    print_warning(format!(
        "{generated} overrides {} for the nodes from `cloud-node up -n`; hint: to see their settings, pass --config \
         {generated}",
        format_list(keys)
    ));
}

/// Returns `None` unless the nodes read a generated file, and the command has another one.
fn load_merge(paths: &ClusterPathArguments) -> Result<Option<SettingsMerge>, LocalClusterError> {
    let own = SelectedCluster::load_file(paths.config.as_deref(), paths.data.as_deref())?;
    let generated = own.generated_config();
    if !generated.exists() || own.file.as_ref() == Some(&generated) {
        return Ok(None);
    }
    let is_selected = paths.select_cluster()?.file.as_ref() == Some(&generated);
    if !is_selected && !runner_uses_generated_file(&own)? {
        return Ok(None);
    }
    Ok(Some(SettingsMerge::load(paths.config.as_deref(), &generated)?))
}

/// A runner keeps the generated file, even if a later command names another.
fn runner_uses_generated_file(own: &SelectedCluster) -> Result<bool, LocalClusterError> {
    let directory = own.directory();
    let program = std::env::current_exe()?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let request = with_suspension_warning(&directory, compare_build(&directory, &program));
    let Some(runner) = runtime.block_on(request) else { return Ok(false) };
    let generated = own.generated_config();
    Ok(runner.node_arguments.iter().any(|argument| *argument == generated))
}
