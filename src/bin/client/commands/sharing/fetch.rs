//! `client fetch`: downloads offered images.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::inbox::{InboxItemKind, InboxItemState};
use image_cloud_client::p2p::{IncomingOffer, P2pHttpClients, fetch};
use image_cloud_client::sharing::output_file::ensure_output_directory;
use image_cloud_client::sharing::{DecryptedInboxItem, UserSession};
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
    if arguments.output.is_some() && !ensure_output_directory(&directory)? {
        let message = format!("{0} is not a directory; hint: use -o {0}/ to create it", directory.display());
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    let session = arguments.user.open(target).await?;
    let mut offers = find_offers(&arguments.offers, &session).await?;
    let clients = P2pHttpClients::default();
    if offers.len() == 1 {
        let (offer, image) = &offers.remove(0).1?;
        let style = ProgressStyle::with_template("{bar:30} {bytes} of {total_bytes}  {bytes_per_sec}  {eta} left");
        // `indicatif` hides the bar if stderr is not a terminal.
        let bar = ProgressBar::new(offer.bytes).with_style(style.unwrap_or(ProgressStyle::default_bar()));
        let result = fetch(&session, &clients, offer, &directory, &|received| {
            bar.set_position(received);
            ControlFlow::Continue(())
        })
        .await;
        bar.finish_and_clear();
        return reporter.print(&build_report(offer, *image, &result?));
    }
    // An invalid offer number must not abort the other downloads.
    let fetch_one = async |(_, offer): &(u64, OfferLookup), _| {
        let (offer, image) = offer.as_ref().map_err(CommandError::clone)?;
        let download = fetch(&session, &clients, offer, &directory, &|_| ControlFlow::Continue(()));
        let path = download.await.map_err(|error| {
            let error = CommandError::from(error);
            CommandError { message: error.message.map(|text| format!("{}: {text}", offer.number)), ..error }
        })?;
        Ok(build_report(offer, *image, &path))
    };
    let batch = Batch::new("fetched", "images", offers.len(), target);
    let label = |(number, _): &(u64, OfferLookup)| format!("offer {number}");
    batch.run(&offers, label, Some(&session.cluster), fetch_one, |_, report| reporter.print(&report)).await;
    batch.finish()
}

fn build_report(offer: &IncomingOffer, image: ImageId, path: &Path) -> Report {
    let (IncomingOffer { number, owner, bytes, .. }, output) = (offer, path.to_string_lossy());
    let fields =
        json!({ "offer": number, "owner": owner.name, "output": output, "output_bytes": bytes, "image": image });
    Report::new("fetched", fields).message(format!(
        "fetched {} from {}: {output}",
        format_size(*bytes as usize),
        owner.name
    ))
}

/// An offer and its image, or the reason it cannot be fetched.
type OfferLookup = Result<(IncomingOffer, ImageId), CommandError>;

/// Returns each selected offer once, with its number.
async fn find_offers(
    selectors: &[OfferSelector],
    session: &UserSession,
) -> Result<Vec<(u64, OfferLookup)>, CommandError> {
    let user_id = session.identity.user();
    let to_offer = |item: &DecryptedInboxItem| -> OfferLookup {
        Ok((IncomingOffer::from_inbox_item(item, user_id)?, item.letter.image))
    };
    if !selectors.contains(&OfferSelector::All) {
        let mut offers = Vec::new();
        let mut seen = BTreeSet::new();
        for selector in selectors {
            if let OfferSelector::One(number) = selector
                && seen.insert(*number)
            {
                let offer = async { to_offer(&session.inbox_item(*number).await?) };
                offers.push((*number, offer.await));
            }
        }
        return Ok(offers);
    }
    let items = session.inbox().await?;
    let pending = items.iter().filter(|decrypted| {
        let item = &decrypted.letter;
        item.state == InboxItemState::Open
            && item.from.id != user_id
            && matches!(item.matter, InboxItemKind::Offer { .. })
    });
    let offers: Vec<_> = pending.map(|item| (item.letter.number, to_offer(item))).collect();
    if offers.is_empty() {
        return Err(CommandError::new(CliExitCode::NotFound, "no pending offers to fetch"));
    }
    Ok(offers)
}
