//! Warns when the nodes do not use the user's latest build.

use std::path::Path;

use image_cloud_admin::node_runner::BuildComparison;
use image_cloud_admin::node_runner::control_socket::{compare_build, with_suspension_warning};
use image_cloud_base::cli::{ShellSyntax, print_warning};
use image_cloud_base::diagnostic;
use image_cloud_base::terminal::one_line;
use image_cloud_client::selection::SelectedCluster;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::format_list;

use crate::local_cluster::ClusterPathArguments;

/// Warns about the builds of an existing runner's `nodes`, or of all its nodes.
pub async fn warn_about_runner(selected: &SelectedCluster, paths: &ClusterPathArguments, nodes: Option<&[NodeId]>) {
    let program = std::env::current_exe().unwrap_or_default();
    let directory = selected.directory();
    let request = compare_build(&directory, &program);
    let mut comparison = with_suspension_warning(&directory, request).await.unwrap_or_default();

    if let Some(nodes) = nodes {
        comparison.outdated.retain(|node| nodes.contains(node));
    }
    let subject = match &comparison.outdated[..] {
        [] => return,
        [node] => format!("node {node} still runs"),
        nodes => format!("nodes {} still run", format_list(nodes)),
    };
    print_warning(format!("{subject} another build than this command; hint: to start this build, run:"));

    // A runner keeps the generated file, even if this command names another.
    let mut paths = paths.clone();
    let generated = selected.generated_config();
    if paths.config.is_some() && comparison.node_arguments.iter().any(|argument| *argument == generated) {
        paths.config = Some(generated);
    }
    for arguments in steps_to_this_build(&comparison, selected.config.nodes.len()) {
        diagnostic!("  {}", one_line(command_line(&program, arguments, &paths)));
    }
}

/// Returns the arguments of each `cloud-node` command that the user must run.
fn steps_to_this_build(comparison: &BuildComparison, configured_count: usize) -> Vec<Vec<String>> {
    let id_list = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",");
    if !comparison.starts_other_build {
        return vec![vec!["restart".to_owned(), id_list(&comparison.outdated)]];
    }

    // The runner itself must be replaced, by one with the same nodes and options.
    let mut up = vec!["up".to_owned(), "--detach".to_owned()];
    if comparison.running.len() != configured_count {
        up.push(format!("--nodes={}", id_list(&comparison.running)));
    }
    for argument in comparison.node_arguments.iter().filter_map(|argument| argument.to_str()) {
        if argument == "--failures" || argument.starts_with("--home") {
            up.push(argument.to_owned());
        }
    }
    if !comparison.restarts {
        up.push("--no-auto-restart".to_owned());
    }
    vec![vec!["down".to_owned()], up]
}

/// Names the program by its path, because `cloud-node` alone may be the other build.
fn command_line(program: &Path, mut arguments: Vec<String>, paths: &ClusterPathArguments) -> String {
    for (flag, path) in [("--config", &paths.config), ("--data", &paths.data)] {
        if let Some(path) = path {
            arguments.extend([flag.to_owned(), path.display().to_string()]);
        }
    }
    let mut words = vec![ShellSyntax::NATIVE.quote_program(&program.to_string_lossy())];
    words.extend(arguments.iter().map(|argument| ShellSyntax::NATIVE.quote(argument).into_owned()));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_restart_the_outdated_nodes_or_repeat_the_options_of_the_runner() {
        let mut comparison = BuildComparison::default();
        comparison.running = vec![NodeId(1), NodeId(2), NodeId(4)];
        comparison.outdated = vec![NodeId(2), NodeId(4)];
        comparison.node_arguments = vec!["--with-parent".into(), "--home".into(), "--failures".into()];
        assert_eq!(steps_to_this_build(&comparison, 5), [["restart", "2,4"]]);

        comparison.starts_other_build = true;
        let up = vec!["up", "--detach", "--nodes=1,2,4", "--home", "--failures", "--no-auto-restart"];
        assert_eq!(steps_to_this_build(&comparison, 5), [vec!["down"], up]);
        comparison.restarts = true;
        assert_eq!(steps_to_this_build(&comparison, 3)[1], ["up", "--detach", "--home", "--failures"]);
    }
}
