//! `client serve`: serves the user's offered images to recipients and hosts the web gallery.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use image_cloud_base::platform::process::SignalKind;
use image_cloud_sharing::DecryptedInboxItem;
use image_cloud_sharing::p2p::P2pServer;
use image_cloud_web::gallery::GalleryAppState;
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::report::{Report, Reporter};
use crate::support::signals::{IS_SERVING, listen_for_signal};
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client serve --user alice             run until Ctrl-C
  client serve --user bob --pictures ~/received

Prints the URL of a gallery for a browser on this machine. The gallery shows view requests, incoming offers, the \
encrypted images you can open, and who opened your images and when. Anyone who has the URL can act as you.

Also serves the images you offered with `client share` to their recipients.")]
pub struct ServeImagesArguments {
    /// Port for serving images to recipients [default: any free port]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    pub port: u16,
    /// Gallery port; if it is in use, another free port is chosen
    #[arg(long, value_name = "PORT", default_value_t = 7300)]
    pub page_port: u16,
    /// Directory where the gallery reads and saves encrypted images
    #[arg(long = "pictures", value_name = "DIR", default_value = ".")]
    pub image_directory: PathBuf,
    #[command(flatten)]
    pub user: UserIdentityArguments,
}

pub async fn run(
    arguments: &ServeImagesArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let mut interrupt = listen_for_signal(SignalKind::Interrupt)?;
    let mut terminate = listen_for_signal(SignalKind::Terminate)?;
    let ServeImagesArguments { port, page_port, image_directory, user } = arguments;
    let directory = readable_directory(image_directory).map_err(|error| {
        let text = format!(
            "cannot use {} as the image directory: {error}; hint: choose another directory with --pictures",
            image_directory.display()
        );
        CommandError::new(CliExitCode::Usage, text)
    })?;

    let session = Arc::new(user.open(target).await?);
    let name = session.identity.name().to_owned();
    let gallery = GalleryAppState::new(session.clone(), &directory, &target.limits());
    let page = gallery
        .open(*page_port)
        .map_err(|error| CommandError::new(CliExitCode::Failure, format!("cannot serve the gallery: {error}")))?;

    // An offer has a `presence` while its sender is online. This process is not serving yet, so a presence on one of
    // the user's own offers comes from another process.
    let is_own_online_offer = |decrypted: &DecryptedInboxItem| {
        let item = &decrypted.item;
        item.from.id == session.identity.user() && item.presence.is_some()
    };
    let was_served_elsewhere = session.inbox().await?.iter().any(is_own_online_offer);

    let server = P2pServer::open(session, *port).await?;
    // While this flag is set, signal handlers leave `server.close` enough time to deregister from the cluster.
    IS_SERVING.store(true, Ordering::Relaxed);
    let addresses: Vec<String> = server.addresses().await.iter().map(ToString::to_string).collect();
    let warning = was_served_elsewhere
        .then(|| format!("another process was recently serving {name}'s images; hint: stop it if it is still running"));
    let report = Report::new("serving", json!({ "url": page.address, "owner": name, "addresses": addresses }))
        .output(&page.address)
        .message("open this URL in a browser on this machine")
        .message(format!("serving {name}'s images on {}; press Ctrl-C to stop", addresses.join(", ")));
    reporter.print(&report.warnings(warning))?;

    let result = tokio::select! {
        error = server.run() => Err(error.into()),
        () = interrupt.recv() => Ok(()),
        () = terminate.recv() => Err(CommandError::silent(CliExitCode::Terminated)),
    };
    server.close().await;
    IS_SERVING.store(false, Ordering::Relaxed);
    result
}

/// Returns the canonical form of `path`. Fails unless it is a directory that can be listed.
fn readable_directory(path: &Path) -> io::Result<PathBuf> {
    let directory = path.canonicalize()?;
    directory.read_dir()?;
    Ok(directory)
}
