//! The steps of a membership change that keep the stored images safe.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_client::observe::{BlobWaitError, wait_for_other_copies, wait_for_own_copies};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::pluralize;

use crate::support::exit_codes::{CliExitCode, CommandError, without_hints};
use crate::support::report::{notify, warn};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until every image has a copy on a member other than `leaving`. Fails if copying stalls.
pub async fn ensure_other_copies(
    cluster: &Cluster,
    leaving: NodeId,
    stall_timeout: Duration,
) -> Result<(), CommandError> {
    match wait_for_other_copies(cluster, leaving, stall_timeout, progress_printer()).await {
        Ok(()) => Ok(()),
        Err(BlobWaitError::Client(error)) => Err(error.into()),
        Err(error) => {
            let message = format!(
                "node {leaving} may hold the only copy of some images, so the membership was not changed ({}); hint: \
                 make sure that node {leaving} is running and `cloud-node ready` succeeds, or pass --force if its disk \
                 is permanently lost",
                without_hints(&error.to_string())
            );
            Err(CommandError::new(CliExitCode::Failure, message))
        }
    }
}

/// Waits until a new member has a copy of every image. Fails if copying stalls. If the member cannot be queried, prints
/// a warning and succeeds.
pub async fn wait_until_copied(
    cluster: &Cluster,
    node: NodeId,
    url: &str,
    stall_timeout: Duration,
) -> Result<(), CommandError> {
    match wait_for_own_copies(cluster, node, url, stall_timeout, progress_printer()).await {
        Ok(status) if status.lost > 0 => warn(format!(
            "{} lost on all nodes; hint: run `cloud-node restore BACKUP --images-only` on a node's machine",
            pluralize(status.lost, "image file is", "image files are")
        )),
        Ok(status) if status.stored > 0 => {
            notify(format!("node {node} stores every image ({})", pluralize(status.stored, "file", "files")));
        }
        // The cluster has no images to copy.
        Ok(_) => {}
        Err(BlobWaitError::Client(error)) => warn(format!(
            "cannot check whether node {node} has copied the images ({}); hint: run `cloud-node ready --wait 1h` \
             before you replace another node",
            without_hints(&error.to_string())
        )),
        Err(error) => {
            let message = format!(
                "node {node} is now a member, but does not have all images ({}); hint: check `client status`, and run \
                 `cloud-node ready --wait 1h` before you replace another node",
                without_hints(&error.to_string())
            );
            return Err(CommandError::new(CliExitCode::Failure, message));
        }
    }
    Ok(())
}

/// Returns a function that prints the state of a wait, at most once per [`PROGRESS_INTERVAL`].
fn progress_printer() -> impl FnMut(&str) {
    let mut printed_at = now();
    move |state| {
        if now().since(printed_at) >= PROGRESS_INTERVAL {
            printed_at = now();
            notify(state);
        }
    }
}
