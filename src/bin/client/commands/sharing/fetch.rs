//! `client fetch`: downloads offered images.
//!
//! An offer is a numbered item in the recipient's inbox.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::{InboxItemKind, InboxItemState};
use image_cloud_sharing::output_file::ensure_output_directory;
use image_cloud_sharing::p2p::{IncomingOffer, P2pHttpClients, fetch};
use image_cloud_sharing::{DecryptedInboxItem, UserSession};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use crate::support::batch::Batch;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::format_size;
use crate::support::report::{Report, Reporter};
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client fetch 8 --user bob             Download offer 8 from `client inbox`
  client fetch all --user bob -o photos/

Run the same command again to resume an interrupted download. Open the downloaded image with `client view`.")]
pub struct FetchImagesArguments {
    /// Offer numbers from `client inbox`, or `all`
    #[arg(value_name = "NUMBER", required = true)]
    pub offers: Vec<OfferSelector>,
    /// Output directory [default: current directory]
    #[arg(short, long, value_name = "DIR")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub user: UserIdentityArguments,
}

/// Selects one offer or all offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferSelector {
    All,
    One(u64),
}

impl FromStr for OfferSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<OfferSelector, String> {
        match text {
            "all" => Ok(OfferSelector::All),
            _ => text.parse().map(OfferSelector::One).map_err(|_| "expected a number or \"all\"".to_owned()),
        }
    }
}

pub async fn run(
    arguments: &FetchImagesArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let directory = arguments.output.clone().unwrap_or_default();
    if arguments.output.is_some() {
        let is_directory = ensure_output_directory(&directory)?;
        if !is_directory {
            let message = format!("{0} is not a directory; hint: use -o {0}/ to create it", directory.display());
            return Err(CommandError::new(CliExitCode::Usage, message));
        }
    }
    let session = arguments.user.open(target).await?;
    let mut offers = find_offers(&arguments.offers, &session).await?;
    let clients = P2pHttpClients::default();

    // The progress of a single download is shown in bytes, and that of several downloads in images.
    if offers.len() == 1 {
        let selected = offers.remove(0);
        let OfferedImage { offer, image } = &selected.lookup?;
        let bar = download_bar(offer);
        let result = fetch(&session, &clients, offer, &directory, &|received| {
            bar.set_position(received);
            ControlFlow::Continue(())
        })
        .await;
        bar.finish_and_clear();
        let path = result?;
        return reporter.print(&build_report(offer, *image, &path));
    }

    // A failed lookup is reported here, like a failed download, so that it does not abort the other downloads.
    let fetch_one = async |selected: &SelectedOffer, _turn| {
        let OfferedImage { offer, image } = selected.lookup.as_ref().map_err(CommandError::clone)?;
        let download = fetch(&session, &clients, offer, &directory, &|_| ControlFlow::Continue(()));
        let path = download.await.map_err(|error| {
            let error = CommandError::from(error);
            CommandError { message: error.message.map(|text| format!("{}: {text}", offer.number)), ..error }
        })?;
        Ok(build_report(offer, *image, &path))
    };
    let batch = Batch::new("fetched", "images", offers.len(), target);
    let label = |selected: &SelectedOffer| format!("offer {}", selected.number);
    batch.run(&offers, label, Some(&session.cluster), fetch_one, |_, report| reporter.print(&report)).await;
    batch.finish()
}

fn download_bar(offer: &IncomingOffer) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {bytes} of {total_bytes}  {bytes_per_sec}  {eta} left");
    // `indicatif` hides the bar if stderr is not a terminal.
    ProgressBar::new(offer.bytes).with_style(style.unwrap_or(ProgressStyle::default_bar()))
}

fn build_report(offer: &IncomingOffer, image: ImageId, path: &Path) -> Report {
    let IncomingOffer { number, owner, bytes, .. } = offer;
    let output = path.to_string_lossy();
    let fields =
        json!({ "offer": number, "owner": owner.name, "output": output, "output_bytes": bytes, "image": image });
    Report::new("fetched", fields).message(format!(
        "fetched {} from {}: {output}",
        format_size(*bytes as usize),
        owner.name
    ))
}

/// An offer number that the user selected.
struct SelectedOffer {
    number: u64,
    /// The offer, or the reason it cannot be fetched.
    lookup: Result<OfferedImage, CommandError>,
}

struct OfferedImage {
    offer: IncomingOffer,
    image: ImageId,
}

impl OfferedImage {
    fn from_inbox_item(item: &DecryptedInboxItem, user_id: UserId) -> Result<OfferedImage, CommandError> {
        Ok(OfferedImage { offer: IncomingOffer::from_inbox_item(item, user_id)?, image: item.item.image })
    }
}

/// Looks up each selected offer once.
async fn find_offers(selectors: &[OfferSelector], session: &UserSession) -> Result<Vec<SelectedOffer>, CommandError> {
    let user_id = session.identity.user();
    if selectors.contains(&OfferSelector::All) {
        return pending_offers(&session.inbox().await?, user_id);
    }
    let mut offers = Vec::new();
    let mut seen = BTreeSet::new();
    for &selector in selectors {
        let OfferSelector::One(number) = selector else { continue };
        let is_new = seen.insert(number);
        if is_new {
            let lookup = match session.inbox_item(number).await {
                Ok(item) => OfferedImage::from_inbox_item(&item, user_id),
                Err(error) => Err(error.into()),
            };
            offers.push(SelectedOffer { number, lookup });
        }
    }
    Ok(offers)
}

/// Returns the open offers from other users. Fails if there are none.
fn pending_offers(inbox: &[DecryptedInboxItem], user_id: UserId) -> Result<Vec<SelectedOffer>, CommandError> {
    let mut offers = Vec::new();
    for decrypted in inbox {
        let item = &decrypted.item;
        let is_offer = matches!(item.kind, InboxItemKind::Offer { .. });
        let is_incoming = item.from.id != user_id;
        if is_offer && is_incoming && item.state == InboxItemState::Open {
            let lookup = OfferedImage::from_inbox_item(decrypted, user_id);
            offers.push(SelectedOffer { number: item.number, lookup });
        }
    }
    if offers.is_empty() {
        return Err(CommandError::new(CliExitCode::NotFound, "no pending offers to fetch"));
    }
    Ok(offers)
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::blobs::FileHash;

    use super::*;
    use crate::support::test_fixtures::{inbox_item, user};

    #[test]
    fn all_selects_only_open_incoming_offers() {
        let offer = InboxItemKind::Offer { bytes: 9, hash: FileHash([0; 32]) };
        let mut inbox = vec![inbox_item(offer, InboxItemState::Open); 5];
        for (index, item) in inbox.iter_mut().enumerate() {
            item.item.number = 10 + index as u64;
        }
        inbox[0].item.state = InboxItemState::Fetched;
        inbox[2].item.from = user("bob");
        inbox[3].item.kind = InboxItemKind::Request { views: 1 };
        let offers = pending_offers(&inbox, user("bob").id).unwrap();
        assert_eq!(offers.iter().map(|offer| offer.number).collect::<Vec<_>>(), [11, 14]);
    }
}
